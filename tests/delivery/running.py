"""Call the executor without Celery."""

from dataclasses import replace

from sqlalchemy import text

from harness.arguments.validation import Signature
from harness.core import failpoints
from harness.delivery.context import Context, HandlerCall
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.relay.leasing import Dispatch
from tests.rigs.dead_letters import SERVICE, arrival

DELIVERY = Delivery(arrival("j"))


class Killed(BaseException):
    """Simulates the pool ending the process."""


def spec_for(delivery, **options):
    arrival = delivery.arrival
    return JobSpec(arrival.service, arrival.task, arrival.consumer, Signature.of(lambda: None, {}), **options)


def deliver(database, store, delivery, spec, args, kwargs, call, limits, **options):
    return Executor(Context(database, store, delivery, limits, spec), HandlerCall(args, kwargs, call, **options)).run()


def record_failure(database, store, delivery, failure, policy, limits, payload=None, *, blocks=False):
    spec = spec_for(delivery, policy=policy, on_dead="block" if blocks else "go_on")
    return Executor(Context(database, store, delivery, limits, spec, payload), failure).run()


def attempt(database, store, delivery, handler, limits):
    """Make one attempt and return its result, without recording a failure."""
    call = HandlerCall((), {}, lambda args, kwargs, session, job: handler(session, job))
    return Executor(Context(database, store, delivery, limits, spec_for(delivery)), call).run_once()


def never(*_):
    raise AssertionError("the handler must not be called")


def throw(error):
    raise error


class Runner:
    """Runs deliveries on a `Place`. A handler takes `(session, job)`, and can leave notes with `write`."""

    def __init__(self, place, monkeypatch):
        self.place, self.timeouts, self._actions = place, Timeouts(busy_delay=0.0), {}
        place.run("CREATE TABLE notes (id serial, note text)")
        monkeypatch.setattr(failpoints, "watcher", lambda point, job_id: self._actions.pop(point, lambda: None)())

    def at(self, point, action):
        """Call `action` the next time that a fail point is reached."""
        self._actions[point] = action

    def build_context(self, delivery=DELIVERY, **options):
        return Context(self.place.database, self.place.store, delivery, self.timeouts, spec_for(delivery, **options))

    def run(self, handler=lambda session, job: None, delivery=DELIVERY, **options):
        call = HandlerCall((), {}, lambda args, kwargs, session, job: handler(session, job))
        call.interrupts = lambda error: isinstance(error, Killed)
        return Executor(self.build_context(delivery, **options), call).run()

    def relay(self, service=SERVICE):
        """Return the delivery that the relay would send for the only inbox row, once that is due."""
        self.place.run("UPDATE core.inbox SET available_at = now(), leased_until = NULL, relay_error = NULL")
        with self.place.database.begin() as session:
            [row] = Dispatch(self.place.store.inbox).lease(session, service, limit=10, lease=60.0, longest=60.0)
        return Delivery(row.arrival, row.generation, row.dispatches, relay_consumer=row.consumer)

    def shorten_waits(self):
        """Give up at once on a lock or an outage that the test never ends."""
        self.timeouts = replace(self.timeouts, fence_wait=0.05, outage_hold=0.0)

    def read_notes(self):
        return [note for (note,) in self.place.run("SELECT note FROM notes ORDER BY id")]


def write(session, note="ran"):
    session.execute(text("INSERT INTO notes (note) VALUES (:note)"), {"note": str(note)})

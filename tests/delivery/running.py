"""Call the executor without Celery."""

from harness.core.validation import Signature
from harness.delivery.context import Call, Context
from harness.delivery.executor import Executor
from harness.delivery.types import JobSpec


def spec_for(delivery, **options):
    arrival = delivery.arrival
    return JobSpec(arrival.service, arrival.task, arrival.consumer, Signature.of(lambda: None, {}), **options)


def deliver(database, store, delivery, spec, args, kwargs, call, limits, **options):
    return Executor(Context(database, store, delivery, limits, spec), Call(args, kwargs, call, **options)).run()


def record_failure(database, store, delivery, failure, policy, limits, payload=None, *, blocks=False):
    spec = spec_for(delivery, policy=policy, on_dead="block" if blocks else "go_on")
    return Executor(Context(database, store, delivery, limits, spec, payload), failure).run()


def attempt(database, store, delivery, handler, limits):
    """Make one attempt and return its result, without recording a failure."""
    call = Call((), {}, lambda args, kwargs, session, job: handler(session, job))
    return Executor(Context(database, store, delivery, limits, spec_for(delivery)), call).run_once()

"""`Jobs`: runs jobs inside a test's own transaction, and says what was sent, deferred and given up there."""

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any, Self, cast

from celery import Celery
from celery._state import _task_stack
from celery.app.task import Context
from sqlalchemy import Connection, func, select
from sqlalchemy.orm import Session

from harness.admin.replay import arguments_of as gate_arguments
from harness.admin.replay import ask_gate, gate_session, replay
from harness.app import Harness
from harness.brokers.messages import BrokerMessage, arguments_of, delivery_of
from harness.brokers.outbox import EVENT
from harness.core.errors import UsageError
from harness.core.message import digest
from harness.core.outcome import Outcome
from harness.db.errors import DatabaseUnavailable
from harness.delivery.types import CURRENT_DELIVERY
from harness.dev.environment import harness_of, names_a_database
from harness.store.dead_letters import DeadLetter
from harness.store.inbox import InboxRow, message_of
from harness.store.outbox import outbox_service
from harness.store.tables import tables_of
from harness.testing.application import django_connection, joined_sessions, reject_async_engine
from harness.testing.assertions import Assertions, JobRows, is_enqueued, job_rows
from harness.testing.clock import Clock
from harness.testing.sent import WORKER, Sent, attribute, captured, dispatched, sent_of
from harness.testing.transaction import SavepointDatabase
from harness.worker.child import CurrentDelivery

_ENDED = (
    "The test's transaction has ended: a commit() or rollback() of the code under test was a real one, or the "
    "connection is gone. Bind the session to a connection with join_transaction_mode='create_savepoint', as the "
    "fixture harness_session does."
)
#: A job that begets jobs, or waits in short steps for a day, must not keep a test for ever.
MOST_RUNS = 1000


@dataclass(frozen=True)
class Ran:
    """One run of a job: `task` is Celery's name."""

    job_id: str
    task: str
    outcome: Outcome


class Jobs(Assertions):
    """Run an app's jobs inside a test's transaction. The `harness_jobs` fixture provides one.

        with Jobs(app, session) as jobs:
            outcome = jobs.run(credit_points, job_id="order-1", account_id=7, points=50)
            assert outcome == Completed()

    Inside the block nothing reaches the broker: `sent` lists the messages and `drain` runs them. The harness, and with
    `sessions=` the application's sessions, use the test's connection, so their commits become savepoints.

    Args:
        app: The Celery app, its harness, or its name as given to `celery -A`.
        bind: A SQLAlchemy Session or Connection in a transaction. Omit it in a Django test.

    Raises:
        UsageError: `bind` is missing or is not in a transaction.
    """

    def __init__(self, app: str | Celery | Harness, bind: Session | Connection | None = None) -> None:
        self.harness = harness_of(app)
        bind = django_connection(self.harness) if bind is None else bind
        self.app, self.bind = self.harness.app, bind
        self.database = SavepointDatabase(bind)
        self.settings: Any = None
        self._caught: list[Sent] = []
        self._not_run: list[Sent] = []
        self._enqueued: dict[int, Sent] = {}
        self._forwarded: set[int] = set()
        self._began: Any = None

    def __enter__(self) -> Self:
        if not names_a_database(self.harness):
            self.app.conf.harness_database_url = self.database.url.render_as_string(hide_password=False)
        # A connection that breaks does not come back: that is told at once.
        self.settings = self.harness.settings.model_copy(update={"outage_hold": 0.1})
        self.clock = Clock(self.settings.schema_name, self.settings.service)
        self.app.loader.import_default_modules()  # as a worker does: what is sent by name may be a job of theirs
        with ExitStack() as stack:
            stack.enter_context(attribute(self.harness, "settings", self.settings))
            stack.enter_context(attribute(self.harness, "database", self.database))
            stack.enter_context(captured(self.app, self._take))
            stack.enter_context(joined_sessions(self.harness, self.database))
            self._until_exit = stack.pop_all()
        return self

    def __exit__(self, *error: Any) -> None:
        self._until_exit.close()

    # Running

    def run(self, job: Any, /, *args: Any, job_id: str | None = None, **kwargs: Any) -> Outcome:
        """Run one delivery of a job as a worker does: serialise, validate, fence, handler, verdict.

        Returns the outcome. `job` is a job, or a signature of one where the message needs options:
        `run(credit_points.s(7, 50).set(countdown=60))`. `job_id` is Celery's task id; a new one without it. What the
        handler wrote before an error is rolled back to a savepoint; the rows of the verdict stay. Callbacks (`link`,
        chains) are not followed. Raises UsageError for what is no job, and what the serializer raises.
        """
        found: list[Sent] = []
        options = {} if job_id is None else {"task_id": job_id}
        with captured(self.app, found.append), self.harness.send_immediately():
            job.apply_async(args, kwargs, **options)
        if not found:
            raise UsageError("Nothing was sent: task_always_eager is on. Switch it off; this helper needs no broker.")
        return self._deliver(found[0].received).outcome

    def drain(self) -> list[Ran]:
        """Run all that was sent and all that waits, each as if its time had come, until nothing is left.

        Returns what ran, in order: a job that fails on each try is in it once a try. Runs jobs only; plain Celery tasks
        stay in `sent`. AssertionError where there is no end (1,000 runs).
        """
        return self.advance(math.inf)

    def advance(self, seconds: float) -> list[Ran]:
        """Let so many seconds pass: run what was sent, then what comes due within them, at its time and in order."""
        ran: list[Ran] = []
        left = seconds
        while (step := self._next(left)) is not None:
            received, waited = step
            left -= waited
            ran.append(self._deliver(received))
            if len(ran) >= MOST_RUNS:
                raise AssertionError(f"no end after {MOST_RUNS} runs; the last were {ran[-3:]}")
        return ran

    def _next(self, left: float) -> tuple[BrokerMessage, float] | None:
        """The next message to run, and the seconds until its time came; None when nothing is due within `left`."""
        self._not_run += self._take_outbox()
        while self._not_run:
            sent = self._not_run.pop(0)
            if getattr(self.app.tasks.get(sent.task), "is_job", False):
                return sent.received, 0.0
        with self._transaction() as session:
            due = self.clock.next(session)
            wait = min(left, due[1] if due else left)
            if 0 < wait < math.inf:
                self.clock.passes(session, wait)
            if due is None or due[1] > left:
                return None
            row = self.clock.lease(session, due[0])
        if row is None:
            return None
        self._note(row)
        return dispatched(self.app, row), wait

    def _deliver(self, received: BrokerMessage) -> Ran:
        with self._transaction():
            pass
        name, job_id = str(received.header("task")), str(received.header("id"))
        task = self.app.tasks.get(name)
        if task is None or not getattr(task, "is_job", False):
            raise UsageError(f"{name!r} is no job of this app. Jobs are made by @harness.job, or with base=JobTask.")
        reject_async_engine(self.harness, task)
        args, kwargs = arguments_of(self.app, received.message)
        delivery = delivery_of(received, self.settings.service, task.spec.consumer)
        delivery = replace(delivery, arrival=replace(delivery.arrival, digest=digest(args, kwargs)))
        current = CurrentDelivery(self.harness, task, delivery, False)
        with _as_in_a_worker(task, received, args, kwargs, current):
            current.decide(list(args), dict(kwargs))
        if isinstance(self.bind, Session):
            self.bind.expire_all()
        return Ran(job_id, name, cast(Outcome, current.outcome))

    # Replay

    def can_replay(self, job: Any = None, *, job_id: str | None = None) -> bool:
        """What the job's gate (`can_replay=`) says of its open letter. UsageError for a job without one."""
        letter = self.assert_dead(job, job_id=job_id)
        spec = self.harness.jobs()[letter.task]
        if spec.can_replay is None:
            raise UsageError(f"{letter.task} has no gate: @harness.job(can_replay=…) makes one.")
        arguments = gate_arguments(spec, letter.message, lambda message: arguments_of(self.app, message))
        with gate_session(self.database) as session:
            return ask_gate(spec, session, arguments)

    def replay(self, job: Any = None, *, job_id: str | None = None) -> list[Ran]:
        """Replay the job's open letter as an operator would, and run it with all that is due then; see `drain`."""
        letter: DeadLetter = self.assert_dead(job, job_id=job_id)
        harness = self.harness
        replay(self.database, harness.store, self.settings.service, letter.id, "test", harness.events)
        return self.advance(0)

    # The test's transaction

    def _take(self, sent: Sent) -> None:
        self._caught.append(sent)
        self._not_run.append(sent)

    @property
    def sent(self) -> list[Sent]:
        """All that was sent in this test, in order: messages, then what was written to the inbox and not rolled back.

        A job that `run` was called with is not in it.
        """
        for job in self.rows():
            if job.row is not None:
                self._note(job.row)
        return [*self._caught, *self._enqueued.values(), *self._outbox().values()]

    def _outbox(self) -> dict[int, Sent]:
        """Return the tasks that this transaction has written to the outbox, by row ID."""
        inbox = tables_of(self.settings.schema_name).inbox
        mine = (inbox.c.service == outbox_service(self.settings.service), inbox.c.xid == func.pg_current_xact_id())
        with self._transaction() as session:
            rows = session.execute(select(inbox).where(*mine, inbox.c.task != EVENT).order_by(inbox.c.id)).all()
        return {row.id: sent_of(self.app, BrokerMessage(message_of(row), False, WORKER), "inbox") for row in rows}

    def _take_outbox(self) -> list[Sent]:
        new = {row_id: sent for row_id, sent in self._outbox().items() if row_id not in self._forwarded}
        self._forwarded.update(new)
        return list(new.values())

    def rows(self) -> list[JobRows]:
        """What the tables know of the jobs that this test's transaction has touched."""
        with self._transaction() as session:
            return job_rows(session, self.settings.schema_name, self.settings.service, mine=True)

    def _note(self, row: InboxRow) -> None:
        """Remember what a row was written for, before it runs and is gone."""
        if row.id not in self._enqueued and is_enqueued(row):
            self._enqueued[row.id] = sent_of(self.app, dispatched(self.app, row), "inbox")

    @contextmanager
    def _transaction(self) -> Iterator[Session]:
        if isinstance(self.bind, Session):
            self.bind.flush()
        try:
            with self.database.begin() as session:
                self._is_the_same(session.scalar(select(func.now())))
                yield session
        except DatabaseUnavailable as error:
            raise UsageError(f"{_ENDED} ({error})") from None

    def _is_the_same(self, began: Any) -> None:
        """A commit that was a real one would leave rows behind, and split what belongs together."""
        self._began = self._began or began
        if began != self._began:
            raise UsageError(_ENDED)


@contextmanager
def _as_in_a_worker(
    task: Any, received: BrokerMessage, args: Any, kwargs: Any, current: CurrentDelivery
) -> Iterator[None]:
    """Make it so, for one delivery of `task`."""
    request = dict(received.message.headers)
    request |= {"hostname": WORKER, "is_eager": False, "called_directly": False}
    request["delivery_info"] = {"routing_key": received.message.queue}
    token = CURRENT_DELIVERY.set(current)
    task.request_stack.push(Context(request, args=args, kwargs=kwargs))
    _task_stack.push(task)
    try:
        yield
    finally:
        _task_stack.pop()
        task.request_stack.pop()
        CURRENT_DELIVERY.reset(token)

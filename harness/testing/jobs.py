"""Run jobs inside a test's transaction."""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Self, cast
from unittest.mock import patch

from celery import Celery
from celery.app.task import Context
from sqlalchemy import Connection, Executable, func, select
from sqlalchemy.orm import Session

from harness.app import Harness
from harness.arguments.message import digest
from harness.brokers.messages import BrokerMessage, build_delivery, decode_arguments, decode_payload
from harness.brokers.outbox import EVENT
from harness.canvas.callbacks import has_callbacks
from harness.core.errors import UsageError
from harness.core.job_ids import JobId, normalize_id
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable
from harness.delivery import leases
from harness.delivery.context import MustWait
from harness.delivery.types import CURRENT_DELIVERY, JobSpec
from harness.dev.environment import get_harness, has_database
from harness.features.limits.step import LimitsStep
from harness.features.status.queries import Statuses
from harness.features.unique.queries import UniqueJobs
from harness.features.unique.step import UniqueStep
from harness.jobs.coroutines import as_current
from harness.jobs.task import JobTask
from harness.outcomes.outcome import Deferred, Duplicate, Outcome, Stale
from harness.outcomes.status import Progress
from harness.runtime import is_job
from harness.schema.tables import outbox_service, tables_of
from harness.store.dead_letters import DeadLetter
from harness.store.fence import Key
from harness.store.inbox import Inbox, InboxRow, load_message
from harness.testing.application import django_connection, joined_sessions
from harness.testing.assertions import Assertions, JobRows, is_enqueued, job_rows
from harness.testing.async_sessions import AsyncSessions
from harness.testing.clock import Clock
from harness.testing.diversion import Diversion
from harness.testing.patching import attribute
from harness.testing.progress import RecordingStatuses
from harness.testing.sent import WORKER, Sent, captured, decode_sent
from harness.testing.transaction import SavepointDatabase
from harness.worker.pool.child import CurrentDelivery
lazy from harness.maintenance.replay import replay
lazy from harness.maintenance.sweep import ask_gate, gate_arguments, gate_context, gate_session
lazy from harness.testing.relayed import dispatched

_ENDED = (
    "The test's transaction has ended: the code under test committed or rolled it back, or the "
    "connection was lost. Bind the session to a connection with join_transaction_mode='create_savepoint', as the "
    "fixture harness_session does."
)
#: Stops a test whose jobs keep sending or deferring themselves.
MAX_RUNS = 1000
#: Seconds by which PostgreSQL's rounding can make a job late.
_TICK = 1e-5


@dataclass(frozen=True)
class Ran:
    """One run of a job, with its ID, task name and outcome."""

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
        self.harness = get_harness(app)
        bind = django_connection(self.harness) if bind is None else bind
        self.app = self.harness.app
        self.bind = bind
        self.database = SavepointDatabase(bind)
        self.settings: Any = None
        self._async = AsyncSessions(self.harness, self.database)
        self._caught: list[Sent] = []
        self._not_run: list[Sent] = []
        self._enqueued: dict[int, Sent] = {}
        self._forwarded: set[int] = set()
        self._began: Any = None

    def __enter__(self) -> Self:
        if not has_database(self.harness):
            self.app.conf.harness_database_url = self.database.url.render_as_string(hide_password=False)
        # A connection that breaks cannot be replaced, so fail immediately.
        self.settings = self.harness.settings.model_copy(update={"outage_hold": 0.1})
        self.clock = Clock(self.settings.schema_name, self.settings.service)
        self.app.loader.import_default_modules()  # register jobs that are sent by name, as a worker does
        self._statuses = RecordingStatuses(tables_of(self.settings.schema_name))
        self._diversion = Diversion(self.database, self.harness.store.inbox.table)
        with ExitStack() as stack:
            stack.enter_context(attribute(self.harness, "settings", self.settings))
            stack.enter_context(attribute(self.harness, "database", self.database))
            stack.enter_context(attribute(self.harness, "divert_send", self._diversion.divert))
            stack.enter_context(patch.dict(self.harness.store._built, {Statuses: self._statuses}))
            stack.enter_context(attribute(self.harness.store, "stop_requests", self._statuses))
            stack.enter_context(captured(self.app, self._take))
            stack.enter_context(joined_sessions(self.harness, self.database))
            stack.enter_context(self._async)
            self._until_exit = stack.pop_all()
        return self

    def __exit__(self, *error: Any) -> None:
        self._until_exit.close()

    def async_session(self) -> AbstractContextManager[Any]:
        """Open an `AsyncSession` in the test's transaction. The `harness_async_session` fixture provides one.

        From then on, every session of the application's async engine uses that transaction.

        Returns:
            A context manager for `with`, which provides the session.

        Raises:
            UsageError: `sessions=` has no async engine, or the test's connection has a synchronous driver.
        """
        return self._async.open()

    # Running

    def run(self, job: Any, /, *args: Any, job_id: JobId | None = None, **kwargs: Any) -> Outcome:
        """Run one delivery as a worker would. Callbacks and chains are not followed.

        Args:
            job: A job, or a signature if the message needs options. Its arguments follow.
            job_id: The task ID. Defaults to a new one.

        Returns:
            The outcome. After a failure, the handler's writes are rolled back and the retry decision is kept.

        Raises:
            UsageError: `job` is not a job of this app, or `task_always_eager` is on.
        """
        ran = self._deliver(self._capture(job, args, kwargs, {} if job_id is None else {"task_id": job_id}).received)
        spec = self.app.tasks[ran.task].spec
        if spec.unique is not None and isinstance(ran.outcome, Deferred) and not ran.outcome.attempt:
            # A unique job goes through the inbox before it starts.
            with self._transaction() as session:
                row = self.clock.lease_if_due(session, Key(ran.job_id, spec.consumer))
            return ran.outcome if row is None else self._deliver(dispatched(self.app, row)).outcome
        return ran.outcome

    @contextmanager
    def running(self, job: Any, /, *args: Any, **kwargs: Any) -> Iterator[None]:
        """Pretend that another worker is running a job inside the block, holding its unique key and its limits.

        Args:
            job: A job, or a signature if it needs a `tenant`. Its arguments follow. The handler is not called.

        Raises:
            UsageError: The job has neither `unique=` nor `limits=`, or could not start now.
        """
        sent = self._capture(job, args, kwargs, {})
        received = sent.received
        spec = self.app.tasks[sent.task].spec
        context = self.harness.build_context(build_delivery(received, spec.service, spec.consumer), spec)
        arguments = spec.signature.validate(*decode_arguments(self.app, received.message))
        steps = [step for step in spec.steps if isinstance(step, UniqueStep | LimitsStep)]
        if not steps:
            raise UsageError(f"{spec.task} has neither unique= nor limits=, so a run of it holds nothing.")
        with context.begin("acquire") as session:
            for step in steps:
                if isinstance(wait := step.acquire(context, arguments, session), MustWait):
                    raise UsageError(f"{spec.task} cannot be running: it would have to wait for {wait.name}.")
        try:
            yield
        finally:
            leases.release(context)

    def _capture(self, job: Any, args: tuple[Any, ...], kwargs: dict[str, Any], options: dict[str, Any]) -> Sent:
        """Return the message that sending the job would publish."""
        if self.app.conf.task_always_eager:  # which would call the handler here
            raise UsageError("Nothing was sent: task_always_eager is on. Switch it off; this helper needs no broker.")
        found: list[Sent] = []
        with captured(self.app, found.append), self.harness.send_immediately():
            job.apply_async(args, kwargs, **options)
        if not found:
            raise UsageError(f"Nothing was sent: apply_async() of {job!r} published no message.")
        return found[0]

    def merged_into(self, job_id: JobId) -> str | None:
        """Find the job that a unique job was merged into.

        Args:
            job_id: The ID under which a unique job was sent.

        Returns:
            The survivor's ID, or None if the job has not been merged.
        """
        with self._transaction() as session:
            found = self.harness.store.get(UniqueJobs).find_merged(
                session, self.settings.service, [normalize_id(job_id)]
            )
        return next((each.survivor for each in found if not each.skipped), None)

    def drain(self) -> list[Ran]:
        """Run every sent or waiting job, including retries, until none is left. Plain tasks are not run.

        Returns:
            One entry per attempt, in order.

        Raises:
            AssertionError: Jobs were still left after 1,000 runs.
        """
        return self.advance(math.inf)

    def advance(self, seconds: float) -> list[Ran]:
        """Advance the inbox's clock, running the jobs that were sent or become due.

        Args:
            seconds: The time to simulate.

        Returns:
            One entry per attempt, in order.

        Raises:
            AssertionError: Jobs were still left after 1,000 runs.
        """
        ran: list[Ran] = []
        left = seconds
        while (step := self._next(left)) is not None:
            received, waited = step
            left -= waited
            delivered = self._deliver(received)
            if _is_attempt(self.app.tasks[delivered.task].spec, delivered.outcome):
                ran.append(delivered)
            if len(ran) >= MAX_RUNS:
                raise AssertionError(f"Jobs are still pending after {MAX_RUNS} runs. Latest runs: {ran[-3:]}")
        return ran

    def _next(self, left: float) -> tuple[BrokerMessage, float] | None:
        """Return the next message and the seconds skipped to reach it, or None if none is due within `left` seconds."""
        self._not_run += self._take_outbox()
        while self._not_run:
            sent = self._not_run.pop(0)
            if is_job(self.app.tasks.get(sent.task)):
                return sent.received, 0.0
        with self._transaction() as session:
            self.clock.limits = self.harness.limits()
            due = self.clock.next(session)
            wait = min(left, due[1] if due else left)
            if 0 < wait < math.inf:
                self.clock.advance(session, wait)
            if due is None or due[1] > left + _TICK:
                return None
            row = self.clock.lease(session, due[0])
        if row is None:
            return None
        self._note(row)
        return dispatched(self.app, row), wait

    def _deliver(self, received: BrokerMessage) -> Ran:
        with self._transaction():
            pass
        name = str(received.header("task"))
        job_id = str(received.header("id"))
        if not is_job(self.app.tasks.get(name)):
            raise UsageError(f"{name!r} is not a job of this app. Define it with @harness.job or base=JobTask.")
        task: JobTask = self.app.tasks[name]
        args, kwargs = decode_arguments(self.app, received.message)
        delivery = build_delivery(received, self.settings.service, task.spec.consumer)
        delivery = replace(delivery, arrival=replace(delivery.arrival, digest=digest(args, kwargs)))
        if task.spec.unique is not None:  # it rejects callbacks, which are otherwise ignored here
            payload = decode_payload(received.message, self.harness.accepts)
            delivery = replace(
                delivery, has_callbacks=not isinstance(payload, dict) and has_callbacks(payload[2] or {})
            )
        current = CurrentDelivery(self.harness, task, delivery, False)
        self._async.call_as_worker(task, partial(_run_as_worker, task, received, args, kwargs, current))
        if isinstance(self.bind, Session):
            self.bind.expire_all()
        self._async.refresh()
        return Ran(job_id, name, cast(Outcome, current.decision.outcome))

    # Progress and cancellation

    @property
    def progress(self) -> list[Progress]:
        """Every report that jobs with `status=True` have made with `job.progress()`, in order."""
        return list(self._statuses.reports)

    def cancel_at(self, done: float) -> None:
        """Cancel the next job with `status=True` that reports this much progress, while it runs.

        Args:
            done: The threshold. `job.progress()` raises `Cancelled` once its `done` reaches it.
        """
        self._statuses.threshold = done

    # Replay

    def can_replay(self, job: Any = None, *, job_id: JobId | None = None) -> bool:
        """Call the job's `can_replay` function for its open dead letter.

        Args:
            job: A job or its name. None matches any.
            job_id: The job's ID.

        Returns:
            Whether the function allows a replay.

        Raises:
            AssertionError: There is no such dead letter.
            UsageError: The job has no `can_replay` function.
        """
        letter = self.assert_dead(job, job_id=job_id)
        spec = self.harness.jobs()[letter.task]
        if spec.can_replay is None:
            raise UsageError(f"{letter.task} has no can_replay function. Add one with @harness.job(can_replay=…).")
        with gate_context(self.harness.adapters.sessions), gate_session(self.database) as session:
            arguments = gate_arguments(spec, letter.message, lambda message: decode_arguments(self.app, message))
            return ask_gate(spec, session, arguments)

    def replay(self, job: Any = None, *, job_id: JobId | None = None) -> list[Ran]:
        """Replay the job's open dead letter and run every job that is due.

        Args:
            job: A job or its name. None matches any.
            job_id: The job's ID.

        Returns:
            One entry per attempt, in order.

        Raises:
            AssertionError: There is no such dead letter.
        """
        letter: DeadLetter = self.assert_dead(job, job_id=job_id)
        harness = self.harness
        replay(
            self.database,
            harness.store,
            self.settings.service,
            letter.id,
            "test",
            harness.events,
            "a test",
            no_effect=True,
        )
        return self.advance(0)

    # The test's transaction

    def _take(self, sent: Sent) -> None:
        self._caught.append(sent)
        self._not_run.append(sent)

    @property
    def sent(self) -> list[Sent]:
        """The test's messages, followed by its inbox and outbox rows. Jobs passed to `run` are not included."""
        for job in self.rows():
            if job.row is not None:
                self._note(job.row)
        return [*self._caught, *self._enqueued.values(), *self._outbox().values()]

    def _outbox(self) -> dict[int, Sent]:
        """Return the tasks that this transaction has written to the outbox, by row ID."""
        with self._transaction() as session:
            rows = session.execute(_select_outbox(self.harness.store.inbox, self.settings.service)).all()
        return {row.id: decode_sent(self.app, BrokerMessage(load_message(row), False, WORKER), "inbox") for row in rows}

    def _take_outbox(self) -> list[Sent]:
        new = {row_id: sent for row_id, sent in self._outbox().items() if row_id not in self._forwarded}
        self._forwarded.update(new)
        return list(new.values())

    def rows(self) -> list[JobRows]:
        """Return the stored state of every job that the test's transaction has touched."""
        with self._transaction() as session:
            return job_rows(session, self.settings.schema_name, self.settings.service, mine=True)

    def _note(self, row: InboxRow) -> None:
        """Remember an enqueued row for `sent`, because running the job deletes the row."""
        if row.id not in self._enqueued and is_enqueued(row):
            self._enqueued[row.id] = decode_sent(self.app, dispatched(self.app, row), "inbox")

    @contextmanager
    def _transaction(self) -> Iterator[Session]:
        if isinstance(self.bind, Session):
            self.bind.flush()
        self._async.flush()
        try:
            with self.database.begin() as session:
                began = DirectSql.of(session).first_row("SELECT now()", {})[0]
                self._began = self._began or began
                if began != self._began:
                    raise UsageError(_ENDED)
                for row_id in self._diversion.list_rolled_back(session):
                    self._enqueued.pop(row_id, None)
                yield session
        except DatabaseUnavailable as error:
            raise UsageError(f"{_ENDED} ({error})") from None


@cache
def _select_outbox(inbox: Inbox, service: str) -> Executable:
    t = inbox.table
    mine = (t.c.service == outbox_service(service), t.c.xid == func.pg_current_xact_id())
    return select(*inbox.columns).where(*mine, t.c.task != EVENT).order_by(t.c.id)


def _run_as_worker(task: Any, received: BrokerMessage, args: Any, kwargs: Any, current: CurrentDelivery) -> None:
    """Bring a delivery to its outcome, with the current task and request that a worker would set."""
    request = dict(received.message.headers)
    request |= {"hostname": WORKER, "is_eager": False, "called_directly": False}
    request["delivery_info"] = {"routing_key": received.message.queue}
    with CURRENT_DELIVERY.set(current), as_current(task, Context(request, args=args, kwargs=kwargs)):
        current.decide(list(args), dict(kwargs))


def _is_attempt(spec: JobSpec, outcome: Outcome) -> bool:
    """Return False for a delivery that only made a job wait for its key or limit, or found that it was merged."""
    if isinstance(outcome, Deferred):
        return bool(outcome.attempt) or not (spec.unique or spec.limits)
    return spec.unique is None or not isinstance(outcome, Stale | Duplicate)

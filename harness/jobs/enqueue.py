"""`harness.enqueue`: a job that is sent if, and only if, the caller's transaction commits."""

import inspect
from collections.abc import Awaitable, Generator, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, overload

from celery.canvas import Signature
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, scoped_session

from harness.brokers.messages import arguments_of
from harness.core.errors import TablesUnusable, UsageError
from harness.core.failpoints import failpoint
from harness.core.message import Message, digest
from harness.core.text import masked
from harness.jobs.entry import OPTIONS, EnqueueOptions, entry_of, entry_of_call, refuse_arguments
from harness.jobs.task import JobTask
from harness.jobs.typed import Both, Call, Late, Later, One, P, Plain, Several, TypedJob, WithJob, WithSession
from harness.runtime import Runtime
from harness.store.enqueue import Enqueued, Entry, Statement, Steps, hint_after_commit, put_in
from harness.store.server import explain

if TYPE_CHECKING:
    from harness.jobs.typed import Async, Sync

T = TypeVar("T")
Seconds: TypeAlias = float | timedelta


class Enqueues(Runtime):
    """What `Harness` can do with the inbox of its jobs."""

    # Options beside typed arguments have no place in Python's types: they are typed with a signature, `job.s(…)`.
    # Beside `job_id=` the arguments are checked at run time only.
    @overload
    def enqueue(
        self,
        session: "Sync",
        job: Call,
        /,
        *,
        job_id: str | None = None,
        delay: Seconds | None = None,
        eta: datetime | None = None,
        expires: Seconds | datetime | None = None,
        priority: int | None = None,
        tenant: str | None = None,
        ordering_key: str | None = None,
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self,
        session: "Async",
        job: Call,
        /,
        *,
        job_id: str | None = None,
        delay: Seconds | None = None,
        eta: datetime | None = None,
        expires: Seconds | datetime | None = None,
        priority: int | None = None,
        tenant: str | None = None,
        ordering_key: str | None = None,
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(self, session: "Sync", job: "TypedJob[Several[One]]", one: One, /) -> Enqueued: ...
    @overload
    def enqueue(self, session: "Async", job: "TypedJob[Several[One]]", one: One, /) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(self, session: "Sync", job: "TypedJob[Both[P]]", /, *args: P.args, **kwargs: P.kwargs) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: "Sync", job: "TypedJob[WithSession[P]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: "Sync", job: "TypedJob[WithJob[P]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> Enqueued: ...
    @overload
    def enqueue(self, session: "Sync", job: "TypedJob[Plain[P]]", /, *args: P.args, **kwargs: P.kwargs) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: "Async", job: "TypedJob[Both[P]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(
        self, session: "Async", job: "TypedJob[WithSession[P]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(
        self, session: "Async", job: "TypedJob[WithJob[P]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(
        self, session: "Async", job: "TypedJob[Plain[P]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(
        self, session: "Sync", job: "TypedJob[Late[...]] | TypedJob[Later[...]]", /, *args: Any, **kwargs: Any
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: "Sync", job: "TypedJob[Any] | JobTask", /, *args: Any, job_id: str, **kwargs: Any
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: "Async", job: "TypedJob[Late[...]] | TypedJob[Later[...]]", /, *args: Any, **kwargs: Any
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(
        self, session: "Async", job: "TypedJob[Any] | JobTask", /, *args: Any, job_id: str, **kwargs: Any
    ) -> Awaitable[Enqueued]: ...

    def enqueue(self, session: Any, job: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Put a job into the inbox in the caller's transaction: sent after its commit, and only then.

            harness.enqueue(session, credit_points.s(account_id=7, points=50), job_id="order-4711")
            harness.enqueue(session, credit_points, account_id=7, points=50)

        `session`: a SQLAlchemy Session, scoped_session or Connection; of AsyncSession and AsyncConnection the call is
        awaited. Options, also beside arguments: `job_id`, `delay` (seconds or timedelta) or `eta` (an aware datetime),
        `priority` (0 to 255, as the broker reads it), `expires` (seconds, timedelta or an aware datetime), `tenant`,
        `ordering_key` (the jobs of the service with one key run one after another, in the order of the commits).

        Returns an `Enqueued`. Raises InvalidPayload for arguments that the handler would not take, ConflictingJob for a
        `job_id` that is known with other arguments, UsageError for anything else that cannot be; then nothing is
        written.
        """
        options = {name: value for name, value in kwargs.items() if name in OPTIONS}
        arguments = {name: value for name, value in kwargs.items() if name not in options}
        if isinstance(job, Signature):
            refuse_arguments(args, arguments)
            entry = entry_of(self.app, job, EnqueueOptions(**options))
        else:
            entry = entry_of_call(self.app, job, args, arguments, options)
        if is_async(session):
            return _first(run_async(self, session, _steps(self, [entry])))
        return _run(self, session, [entry])[0]

    @overload
    def enqueue_many(self, session: "Sync", calls: Iterable[Call], /) -> list[Enqueued]: ...
    @overload
    def enqueue_many(self, session: "Async", calls: Iterable[Call], /) -> Awaitable[list[Enqueued]]: ...

    def enqueue_many(self, session: Any, calls: Iterable[Call], /) -> Any:
        """Put many jobs, `[credit_points.s(…), …]`, into the inbox with one statement; returns an `Enqueued` for each.

        Options of a single job are its signature's: `credit_points.s(…).set(task_id=…, priority=…)`. Otherwise as
        `enqueue`, and nothing is written where one of them is refused; after a ConflictingJob roll back, for others
        may have been written.
        """
        entries = []
        for call in calls:
            if not isinstance(call, Signature):
                raise UsageError(f"{call!r} is no signature. Write harness.enqueue_many(session, [job.s(…), …]).")
            entries.append(entry_of(self.app, call, EnqueueOptions()))
        if is_async(session):
            return run_async(self, session, _steps(self, entries))
        return _run(self, session, entries)


def _run(harness: Runtime, session: Any, entries: list[Entry]) -> list[Enqueued]:
    failpoint("before_enqueue")
    answers = run_steps(harness, session, _steps(harness, entries))
    failpoint("after_enqueue")
    return answers


async def _first(answers: Awaitable[list[Enqueued]]) -> Enqueued:
    return (await answers)[0]


def _steps(harness: Runtime, entries: list[Entry]) -> Steps:
    def read(message: Message) -> bytes:
        return digest(*arguments_of(harness.app, message))

    def same(entry: Entry, stored: bytes) -> bool:
        return harness.store.forms.is_same(entry.arrival.task, entry.arrival.message, stored)

    return put_in(harness.store.enqueueing, harness.settings.service, entries, read, same)


# The steps are executed in the caller's transaction, on whatever kind of connection the caller has.


def is_async(session: Any) -> bool:
    """Is the connection an asynchronous one? UsageError for what is none, or is one of another database system."""
    execute = getattr(session, "execute", None)
    if execute is None:
        raise UsageError(
            f"{session!r} cannot execute SQL. Pass the Session, Connection, AsyncSession or AsyncConnection of your "
            "transaction."
        )
    name = getattr(getattr(_engine(session), "dialect", None), "name", "postgresql")
    if name != "postgresql":
        raise UsageError(
            f"The session is one of {name}, but the inbox is in PostgreSQL: an enqueue is part of a transaction there. "
            "Pass a session of that database, or send the job with .delay() after the commit."
        )
    return inspect.iscoroutinefunction(execute)


def run_steps(harness: Runtime, session: Any, steps: Generator[Statement, Any, list[T]]) -> list[T]:
    """Execute the steps in the caller's transaction."""
    rows: Any = None
    while True:
        try:
            statement = steps.send(rows)
        except StopIteration as end:
            owner = session.registry() if isinstance(session, scoped_session) else session
            if isinstance(owner, Session) and _wants_hint(harness, end.value):
                _hint(harness, owner, owner.connection())
            return list(end.value)
        with _explained(session, harness.settings.schema_name):
            rows = session.execute(statement.sql, statement.values).all()


async def run_async(harness: Runtime, session: Any, steps: Generator[Statement, Any, list[T]]) -> list[T]:
    """The same on an asynchronous connection."""
    rows: Any = None
    while True:
        try:
            statement = steps.send(rows)
        except StopIteration as end:
            owner = getattr(session, "sync_session", None)
            if isinstance(owner, Session) and _wants_hint(harness, end.value):
                _hint(harness, owner, (await session.connection()).sync_connection)
            return list(end.value)
        with _explained(session, harness.settings.schema_name):
            rows = (await session.execute(statement.sql, statement.values)).all()


def _wants_hint(harness: Runtime, answers: list[Any]) -> bool:
    return harness.settings.notify and any(answer.is_new for answer in answers)


def _hint(harness: Runtime, session: Session, connection: Connection) -> None:
    hint_after_commit(session, connection, harness.store.wake.channel, harness.settings.service)


@contextmanager
def _explained(session: Any, schema: str) -> Iterator[None]:
    """Raises TablesUnusable where the tables are not there, or not for this role.

    Other errors of the database pass, without the parameters: they are the caller's arguments.
    """
    try:
        yield
    except DBAPIError as error:
        if f"{schema}." not in (error.statement or ""):
            raise  # the session has flushed the caller's own objects before
        error.hide_parameters = True
        url = getattr(_engine(session), "url", None)
        of_url = "" if url is None else f" of {masked(url.render_as_string(hide_password=True))}"
        if (text := explain(error, f"schema {schema!r}{of_url}")) is None:
            raise
        raise TablesUnusable(
            f"{text}. Nothing was enqueued. If they are there, the session is one of another database: the jobs have "
            "to be in that of harness_database_url, or its relay will not see them."
        ) from error


def _engine(session: Any) -> Any:
    """The engine of a connection of any kind; None where it has several, or none yet."""
    try:
        session = session.registry() if hasattr(session, "registry") else session
        session = getattr(session, "sync_session", session)
        found = session.get_bind() if hasattr(session, "get_bind") else session
        return getattr(found, "engine", found)
    except Exception:
        return None

"""`harness.enqueue`: a job that is sent if, and only if, the caller's transaction commits."""

from collections.abc import Awaitable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeAlias, overload

from celery import Task
from celery.canvas import Signature

from harness.brokers.messages import decode_arguments
from harness.core.errors import UsageError
from harness.core.failpoints import failpoint
from harness.core.message import Message, digest
from harness.jobs.caller import is_async, run_async, run_steps
from harness.jobs.enqueue_canvas import build_canvas_entries
from harness.jobs.entry import (
    NO_OPTIONS,
    OPTIONS,
    EnqueueOptions,
    build_call_entry,
    build_signature_entry,
    reject_arguments,
)
from harness.jobs.sending import job_transaction, redirect, redirect_to_session
from harness.jobs.task import JobTask
from harness.jobs.typed import (
    Call,
    Item,
    P,
    Plain,
    SessionSecond,
    SessionThird,
    TypedJob,
    WithBatch,
    WithJob,
    WithSession,
    WithSessionAndJob,
)
from harness.runtime import Runtime
from harness.store.enqueue import Enqueued, Entry, Steps, insert_jobs

if TYPE_CHECKING:
    from harness.jobs.typed import Async, Sync

Seconds: TypeAlias = float | timedelta


class Enqueues(Runtime):
    """The methods of `Harness` that send tasks transactionally."""

    # A ParamSpec cannot be combined with extra keywords, so options are only typed with a signature, `job.s(…)`.
    # With `job_id=`, the arguments are checked at run time only.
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
    def enqueue(self, session: "Sync", job: "TypedJob[WithBatch[Item]]", one: Item, /) -> Enqueued: ...
    @overload
    def enqueue(self, session: "Async", job: "TypedJob[WithBatch[Item]]", one: Item, /) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(
        self, session: "Sync", job: "TypedJob[WithSessionAndJob[P]]", /, *args: P.args, **kwargs: P.kwargs
    ) -> Enqueued: ...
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
        self, session: "Async", job: "TypedJob[WithSessionAndJob[P]]", /, *args: P.args, **kwargs: P.kwargs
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
        self,
        session: "Sync",
        job: "TypedJob[SessionSecond[...]] | TypedJob[SessionThird[...]]",
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: "Sync", job: "TypedJob[Any] | JobTask", /, *args: Any, job_id: str, **kwargs: Any
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self,
        session: "Async",
        job: "TypedJob[SessionSecond[...]] | TypedJob[SessionThird[...]]",
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(
        self, session: "Async", job: "TypedJob[Any] | JobTask", /, *args: Any, job_id: str, **kwargs: Any
    ) -> Awaitable[Enqueued]: ...
    @overload
    def enqueue(self, job: "Call | TypedJob[Any]", /, *args: Any, **kwargs: Any) -> Enqueued: ...

    def enqueue(self, /, *args: Any, **kwargs: Any) -> Any:
        """Write a job to the inbox in the caller's transaction. It is sent if and only if that commits.

            harness.enqueue(session, credit_points.s(account_id=7, points=50), job_id="order-4711")
            harness.enqueue(session, credit_points, account_id=7, points=50)

        Args:
            session: A SQLAlchemy session or connection, or a Django connection. Await the call if it is asynchronous.
                May be omitted inside a job, and with `database="django"`.
            job: A job followed by its arguments, or a signature, chain, group or chord.
            job_id: The ID by which the job is deduplicated. Defaults to a new UUIDv7.
            delay: Seconds or a timedelta to wait before running.
            eta: An aware datetime, instead of `delay`.
            expires: Seconds, a timedelta or an aware datetime.
            priority: 0 to 255, as the broker interprets it.
            tenant: The tenant that the job belongs to.
            ordering_key: Jobs with the same key run one at a time, in commit order.

        Returns:
            An `Enqueued` with the job's ID and state.

        Raises:
            InvalidPayload: The handler would not accept the arguments.
            ConflictingJob: `job_id` was already used with different arguments.
            UsageError: The session, the job or an option is invalid.
        """
        if args and isinstance(args[0], Signature | Task):
            args = (self._default_session("enqueue(session, job, …)"), *args)
        if len(args) < 2:
            raise TypeError("enqueue() requires a session and a job as positional arguments.")
        session, job, *positional = args
        options = {name: value for name, value in kwargs.items() if name in OPTIONS}
        arguments = {name: value for name, value in kwargs.items() if name not in options}
        if not isinstance(job, Signature):
            steps = _steps(self, [build_call_entry(self.app, job, positional, arguments, options)])
        else:
            reject_arguments(positional, arguments)
            if type(job) is Signature:
                steps = _steps(self, [build_signature_entry(self.app, job, EnqueueOptions(**options))])
            else:
                result_id, jobs, others = build_canvas_entries(self, job, EnqueueOptions(**options))
                steps = _canvas_steps(self, options.get("job_id") or result_id, jobs, others)
        if is_async(session):
            return _first(run_async(self, session, steps))
        return _run(self, session, steps)[0]

    @overload
    def enqueue_many(self, session: "Sync", calls: Iterable[Call], /) -> list[Enqueued]: ...
    @overload
    def enqueue_many(self, session: "Async", calls: Iterable[Call], /) -> Awaitable[list[Enqueued]]: ...
    @overload
    def enqueue_many(self, calls: Iterable[Call], /) -> list[Enqueued]: ...

    def enqueue_many(self, session: Any, calls: Any = None, /) -> Any:
        """Enqueue many jobs with one statement.

        Args:
            session: As for `enqueue`.
            calls: Signatures, each with its own options: `credit_points.s(…).set(task_id=…, priority=…)`.

        Returns:
            An `Enqueued` for each signature, in order.

        Raises:
            InvalidPayload, UsageError: As for `enqueue`. Nothing was written.
            ConflictingJob: Roll back, because other jobs may have been written.
        """
        if calls is None:
            session, calls = self._default_session("enqueue_many(session, calls)"), session
        entries = []
        for call in calls:
            if not isinstance(call, Signature):
                raise UsageError(f"{call!r} is not a signature. Write harness.enqueue_many(session, [job.s(…), …]).")
            entries.append(build_signature_entry(self.app, call, NO_OPTIONS))
        if is_async(session):
            return run_async(self, session, _steps(self, entries))
        return _run(self, session, _steps(self, entries))

    @contextmanager
    def sending(self, session: "Sync | Async | None" = None) -> Iterator[None]:
        """Send the tasks published inside the block if and only if the session's transaction commits.

            with session.begin(), harness.sending(session):
                send_receipt.delay(order.id)

        This covers `.delay()`, `send_task` and canvases, for jobs and plain tasks. The block does not commit.

        Args:
            session: As for `enqueue`, except that an AsyncConnection is not supported.

        Raises:
            UsageError: The session is missing or cannot be used.
        """
        session = self._default_session("sending(session)") if session is None else session
        with redirect_to_session(self, session):
            yield

    @contextmanager
    def send_immediately(self) -> Iterator[None]:
        """Publish straight to the broker inside the block, even if the surrounding transaction later rolls back."""
        with redirect(self, None):
            yield

    def _default_session(self, usage: str) -> Any:
        if (transaction := job_transaction(self)) is not None:
            return transaction.inject() if transaction.is_async else transaction.handle
        if self.settings.database is None:
            raise UsageError(f'A session is required outside a job, unless database="django": harness.{usage}.')
        from django.db import connections

        return connections[self.settings.django_alias]


def _run(harness: Runtime, session: Any, steps: Steps) -> list[Enqueued]:
    failpoint("before_enqueue")
    results = run_steps(harness, session, steps)
    failpoint("after_enqueue")
    return results


async def _first(results: Awaitable[list[Enqueued]]) -> Enqueued:
    return (await results)[0]


def _steps(harness: Runtime, entries: list[Entry]) -> Steps:
    def read(message: Message) -> bytes:
        return digest(*decode_arguments(harness.app, message))

    def same(entry: Entry, stored: bytes) -> bool:
        return harness.store.forms.is_same(entry.arrival.task, entry.arrival.message, stored)

    return insert_jobs(harness.store.enqueueing, harness.settings.service, entries, read, same)


def _canvas_steps(harness: Runtime, result_id: str, jobs: list[Entry], others: list[Entry]) -> Steps:
    results = yield from _steps(harness, jobs)
    for entry in others:
        yield harness.store.enqueueing.insert_new(entry)
    if results and not others and not any(result.is_new for result in results):
        return [Enqueued(result_id, results[0].state)]
    return [Enqueued(result_id)]

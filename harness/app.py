"""`Harness`, the entry point of the public API.

A process that only sends plain tasks must stay light, so each method imports its implementation on first use.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

from celery import Celery, Task

from harness import periodic
from harness.brokers import install as brokers
from harness.canvas import builtins
from harness.control import Controls
from harness.core.conf import project_keys
from harness.core.errors import UsageError
from harness.jobs.activation import activate
from harness.jobs.bases import combine
from harness.worker import install as worker
lazy from harness.arguments.attached import upload
lazy from harness.features.limits.step import collect_limits
lazy from harness.features.once.api import get_once_databases, once
lazy from harness.features.once.databases import OnceDatabases
lazy from harness.features.once.queries import OnceFences
lazy from harness.features.once.table import create_tables
lazy from harness.features.sources.source import QueueOptions, declare_source, receive
lazy from harness.features.sources.webhooks import Webhooks
lazy from harness.jobs.binding import check_function, reject_duplicate_name
lazy from harness.jobs.send.enqueue import enqueue, enqueue_many, get_default_session
lazy from harness.jobs.send.sending import current_sink, redirect, redirect_to_session
lazy from harness.jobs.task import JobTask
lazy from harness.options import OPTIONS
lazy from harness.schema.migrations import upgrade
lazy from harness.wiring import build_worker_extensions

if TYPE_CHECKING:
    from kombu import Exchange, Queue

    from harness.arguments.attached import Attached
    from harness.brokers.capture import Sink
    from harness.core.job_ids import JobId
    from harness.failures.policy import Policy
    from harness.features.limits.values import Limit
    from harness.features.sources.incoming import Incoming, Received
    from harness.features.sources.subscription import Origin, Reader, Source
    from harness.features.unique.values import Unique
    from harness.jobs.options.option import Option
    from harness.jobs.typed import (
        Async,
        Awaited,
        BoolOrAwaitable,
        BoundDecorator,
        Call,
        CeleryTask,
        Decorator,
        EnqueuedOrAwaitable,
        F,
        Item,
        ListOrAwaitable,
        OnlyBatch,
        P,
        Plain,
        S,
        SessionSecond,
        SessionThird,
        Sync,
        TypedJob,
        WithBatch,
        WithJob,
        WithSession,
        WithSessionAndJob,
    )
    from harness.schema.tables import Tables
    from harness.settings import SettingKeywords
    from harness.store.enqueue import Enqueued
    from harness.store.store import FeatureRows
    from harness.worker.extensions import WorkerExtensions

type Seconds = float | timedelta
#: Exception types or predicates, singly or in a collection.
type Errors = Callable[..., object] | Collection[Callable[..., object]]


class Harness(Controls):
    """Enable jobs and tracked tasks on a Celery app. Settings are read and connections opened on first use.

    Any attribute or method that the API reference does not list is internal, and may change in any release.

    Args:
        app: The Celery app, or a proxy such as `current_app`.
        settings: Overrides for the app's `harness_*` settings, without the prefix, such as `sessions=SessionLocal`,
            `database="django"` or `track=["*"]`.

    Attributes:
        app: The Celery app.
        events: Call `events.subscribe(function)` to receive each event after its commit, and `events.emit(event)` to
            test a subscriber.

    Raises:
        ConfigError: The app already has a harness.
    """

    @overload
    def __init__(self, app: Celery, **settings: Unpack[SettingKeywords]) -> None: ...

    # Only `**a_dict` can supply this keyword. A dict has one type for all its values, so they cannot be checked.
    @overload
    def __init__(self, app: Celery, *, _unpacked_dict: object, **settings: object) -> None: ...

    def __init__(self, app: Celery, **settings: Any) -> None:
        super().__init__(app, **settings)
        app = self.app
        brokers.install(app, self._find_sink, self._tracks_tasks)
        activate(app)
        worker.install(app)
        periodic.install_tasks(self)
        app.on_after_finalize.connect(self._on_finalize, sender=app, weak=False)
        if app.finalized:
            self._on_finalize()

    def _on_finalize(self, **_: Any) -> None:
        builtins.wrap_celery_tasks(self)
        if "harness.jobs.task" in sys.modules:  # otherwise `tasks()` defines them, as when a worker starts
            self.define_builtin_jobs()

    def _tracks_tasks(self) -> bool:
        """Return whether `track` is set, without the imports that `settings` would cost a sender."""
        key = project_keys(self.app.conf).get("harness_track")
        return bool(self.overrides.get("track", key and self.app.conf[key]))

    def _find_sink(self) -> Sink | None:
        if "harness.jobs.send.sending" not in sys.modules:  # so neither a job nor a `sending()` block is running
            return None
        return current_sink(self)

    def define_builtin_jobs(self) -> None:
        builtins.define_map_jobs(self.app, JobTask)

    @classmethod
    def get_job_options(cls) -> tuple[Option, ...]:
        return OPTIONS

    @property
    def job_rows(self) -> tuple[Callable[[Tables], FeatureRows], ...]:
        if not self.settings.once_databases:
            return (OnceFences,)
        # These come first. One of them may be the harness's own, and would wait for the copies made there.
        return (lambda tables: OnceDatabases(self.settings.once_databases, tables), OnceFences)

    @cached_property
    def worker_extensions(self) -> WorkerExtensions:
        return build_worker_extensions(self)

    def limits(self) -> dict[str, Limit]:
        """Return the limits of the app's jobs by name."""
        return collect_limits(self.jobs().values())

    # Any other keyword is one of Celery's options or an attribute of the application's, so it cannot be checked.
    @overload
    def job(self, function: F, /) -> TypedJob[F]: ...

    @overload
    def job(
        self,
        function: None = None,
        /,
        *,
        bind: Literal[True],
        atomic: bool = ...,
        consumer: str | None = ...,
        remember: Seconds | Literal["forever"] | None = ...,
        validate: bool = ...,
        policy: Policy | None = ...,
        permanent: Errors = ...,
        retry: Errors | None = ...,
        time_limit: float | None = ...,
        soft_time_limit: float | None = ...,
        effects: Literal["database", "external", "none"] = ...,
        claim_margin: float = ...,
        unknown: Errors = ...,
        can_replay: Callable[..., object] | None = ...,
        max_replays: int = ...,
        max_age: float = ...,
        on_expired: Literal["dead_letter", "drop"] = ...,
        on_conflict: Literal["dead_letter", "drop"] = ...,
        on_dead: Literal["go_on", "block"] = ...,
        max_in_flight: int | None = ...,
        lock: str | Callable[..., object] | None = ...,
        defer_commits: bool = ...,
        send_on_commit: bool | None = ...,
        inject_into_call: bool = ...,
        together: int | None = ...,
        status: bool = ...,
        unique: Unique | str | Callable[..., object] | None = ...,
        limits: Limit | Collection[Limit] | None = ...,
        **options: Any,
    ) -> BoundDecorator: ...

    @overload
    def job(
        self,
        function: None = None,
        /,
        *,
        bind: Literal[False] = False,
        atomic: bool = ...,
        consumer: str | None = ...,
        remember: Seconds | Literal["forever"] | None = ...,
        validate: bool = ...,
        policy: Policy | None = ...,
        permanent: Errors = ...,
        retry: Errors | None = ...,
        time_limit: float | None = ...,
        soft_time_limit: float | None = ...,
        effects: Literal["database", "external", "none"] = ...,
        claim_margin: float = ...,
        unknown: Errors = ...,
        can_replay: Callable[..., object] | None = ...,
        max_replays: int = ...,
        max_age: float = ...,
        on_expired: Literal["dead_letter", "drop"] = ...,
        on_conflict: Literal["dead_letter", "drop"] = ...,
        on_dead: Literal["go_on", "block"] = ...,
        max_in_flight: int | None = ...,
        lock: str | Callable[..., object] | None = ...,
        defer_commits: bool = ...,
        send_on_commit: bool | None = ...,
        inject_into_call: bool = ...,
        together: int | None = ...,
        status: bool = ...,
        unique: Unique | str | Callable[..., object] | None = ...,
        limits: Limit | Collection[Limit] | None = ...,
        **options: Any,
    ) -> Decorator: ...

    def job(self, function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
        """Turn a function into a job. Short for `@app.task(base=JobTask, …)`.

        Args:
            function: The handler, when the decorator is used without options.
            options: Any option of `app.task` or `JobTask`. `base` may be any task class, and defaults to the app's.
                Any other keyword becomes an attribute of the task, as in Celery.

        Returns:
            The job, or a decorator if `function` is omitted.

        Raises:
            SignatureError: A parameter can be neither sent nor injected.
            ConfigError: The options contradict each other, such as external effects without a time limit.
            UsageError: The handler is not a function, or an option is misspelt or has the wrong type.
        """
        base = options.pop("base", JobTask)
        if not (isinstance(base, type) and issubclass(base, Task)):
            raise UsageError(f"base must be a subclass of celery.Task, got {base!r}.")
        base = combine(base, JobTask)

        def decorate(function: Callable[..., Any]) -> Any:
            check_function(function)
            task = self.app.task(base=base, lazy=False, **options)(function)
            reject_duplicate_name(task, function)
            return task

        return decorate if function is None else decorate(function)

    # A ParamSpec cannot be combined with extra keywords, so options are only typed with a signature, `job.s(…)`.
    # With `job_id=`, the arguments are checked at run time only.
    @overload
    def enqueue(
        self,
        session: Sync,
        job: Call,
        /,
        *,
        job_id: JobId | None = None,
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
        session: Async,
        job: Call,
        /,
        *,
        job_id: JobId | None = None,
        delay: Seconds | None = None,
        eta: datetime | None = None,
        expires: Seconds | datetime | None = None,
        priority: int | None = None,
        tenant: str | None = None,
        ordering_key: str | None = None,
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(self, session: Sync, job: TypedJob[WithBatch[S, Item]], one: Item, /) -> Enqueued: ...
    @overload
    def enqueue(self, session: Async, job: TypedJob[WithBatch[S, Item]], one: Item, /) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(
        self, session: Sync, job: TypedJob[WithSessionAndJob[S, P]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: Sync, job: TypedJob[WithSession[S, P]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Enqueued: ...
    @overload
    def enqueue(self, session: Sync, job: TypedJob[WithJob[P]], /, *args: P.args, **kwargs: P.kwargs) -> Enqueued: ...
    @overload
    def enqueue(self, session: Sync, job: TypedJob[Plain[P]], /, *args: P.args, **kwargs: P.kwargs) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: Async, job: TypedJob[WithSessionAndJob[S, P]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(
        self, session: Async, job: TypedJob[WithSession[S, P]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(
        self, session: Async, job: TypedJob[WithJob[P]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(
        self, session: Async, job: TypedJob[Plain[P]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(self, session: Sync, job: TypedJob[OnlyBatch[Item]], one: Item, /) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: Sync, job: TypedJob[SessionSecond[S, ...]], /, *args: Any, **kwargs: Any
    ) -> Enqueued: ...
    @overload
    def enqueue(self, session: Sync, job: TypedJob[SessionThird[S, ...]], /, *args: Any, **kwargs: Any) -> Enqueued: ...
    @overload
    def enqueue(
        self, session: Sync, job: TypedJob[Any] | CeleryTask, /, *args: Any, job_id: JobId, **kwargs: Any
    ) -> Enqueued: ...
    @overload
    def enqueue(self, session: Async, job: TypedJob[OnlyBatch[Item]], one: Item, /) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(
        self, session: Async, job: TypedJob[SessionSecond[S, ...]], /, *args: Any, **kwargs: Any
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(
        self, session: Async, job: TypedJob[SessionThird[S, ...]], /, *args: Any, **kwargs: Any
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(
        self, session: Async, job: TypedJob[Any] | CeleryTask, /, *args: Any, job_id: JobId, **kwargs: Any
    ) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(self, session: Sync, job: CeleryTask, /, *args: Any, **kwargs: Any) -> Enqueued: ...
    @overload
    def enqueue(self, session: Async, job: CeleryTask, /, *args: Any, **kwargs: Any) -> Awaited[Enqueued]: ...
    @overload
    def enqueue(self, job: Call | TypedJob[Any] | CeleryTask, /, *args: Any, **kwargs: Any) -> EnqueuedOrAwaitable: ...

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
            ordering_key: Jobs with the same key run one at a time, in the order of the `enqueue` calls.

        Returns:
            An `Enqueued` with the job's ID and state.

        Raises:
            InvalidPayload: The handler would not accept the arguments.
            ConflictingJob: `job_id` was already used with different arguments.
            UsageError: The session, the job or an option is invalid.
        """
        self.require_enabled()
        return enqueue(self, *args, **kwargs)

    @overload
    def enqueue_many(self, session: Sync, calls: Iterable[Call], /) -> list[Enqueued]: ...
    @overload
    def enqueue_many(self, session: Async, calls: Iterable[Call], /) -> Awaited[list[Enqueued]]: ...
    @overload
    def enqueue_many(self, calls: Iterable[Call], /) -> ListOrAwaitable: ...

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
        self.require_enabled()
        return enqueue_many(self, session, calls)

    @contextmanager
    def sending(self, session: Sync | Async | None = None) -> Iterator[None]:
        """Send the tasks published inside the block if and only if the session's transaction commits.

            with session.begin(), harness.sending(session):
                send_receipt.delay(order.id)

        This covers `.delay()`, `send_task` and canvases, for jobs and plain tasks. The block does not commit.

        Args:
            session: As for `enqueue`, except that an AsyncConnection is not supported.

        Raises:
            UsageError: The session is missing or cannot be used.
        """
        self.require_enabled()
        session = get_default_session(self, "sending(session)") if session is None else session
        with redirect_to_session(self, session):
            yield

    @contextmanager
    def send_immediately(self) -> Iterator[None]:
        """Publish straight to the broker inside the block, even if the surrounding transaction later rolls back."""
        with redirect(self, None):
            yield

    @overload
    def once(self, session: Sync, name: str, /, *, job_id: JobId | None = None) -> bool: ...
    @overload
    def once(self, session: Async, name: str, /, *, job_id: JobId | None = None) -> Awaited[bool]: ...
    @overload
    def once(self, name: str, /, *, job_id: JobId | None = None) -> BoolOrAwaitable: ...

    def once(self, session: Any, name: Any = None, /, *, job_id: JobId | None = None) -> Any:
        """Return whether the running task has yet to commit the step `name`, and fence it in the caller's transaction.

            with session.begin():
                if harness.once(session, f"invoice:{row.number}"):
                    session.add(Invoice(**row.fields))

        The fence commits or rolls back with the writes, so they happen exactly once across retries, redeliveries and
        replays. A task that another task calls as a function uses the caller's fences. Any other direct call has no
        ID, and always gets True.

        Args:
            session: As for `enqueue`. It must be in a transaction. Await the call if it is asynchronous.
            name: Identifies the step within the task. It must be the same on every run.
            job_id: The task's ID. Required outside a task, and in a thread that the task has started.

        Returns:
            True if the caller should perform the step, False if another run has committed it.

        Raises:
            UsageError: No transaction is open, no task is running, or this attempt has used `name` already.
        """
        self.require_enabled()
        return once(self, session, name, job_id)

    @overload
    def receive(self, session: Sync, job: TypedJob[Any] | CeleryTask, message: Incoming, /) -> Received: ...
    @overload
    def receive(self, session: Async, job: TypedJob[Any] | CeleryTask, message: Incoming, /) -> Awaited[Received]: ...

    def receive(self, session: Any, job: Any, message: Incoming, /) -> Any:
        """Ingest a message in the caller's transaction, deduplicated by its ID.

        Arguments are validated only when the job runs. A known ID with different arguments becomes a `conflict` dead
        letter in the same transaction.

        Args:
            session: Any session or connection that `enqueue` accepts.
            job: The job to run.
            message: For example `Incoming(id=delivery_id, arguments={"payload": payload})`.

        Returns:
            A `Received`, or an awaitable of one for an async session.

        Raises:
            UsageError: `job` is not a job of this app, or the message is invalid.
        """
        return receive(self, session, job, message)

    def source(
        self,
        name: str,
        origin: Origin | None = None,
        *,
        job: TypedJob[Any] | CeleryTask,
        queue: str | Queue | None = None,
        exchange: str | Exchange | None = None,
        exchange_type: str = "topic",
        routing_keys: Sequence[str] = (),
        read: Reader | None = None,
        declare: bool = True,
        queue_arguments: Mapping[str, Any] | None = None,
        url: str | None = None,
    ) -> Source:
        """Declare a source, whose messages each become one job: `harness.source("orders", job=book, queue="orders")`.

        Args:
            name: A unique name of up to 100 letters, digits, dots, underscores and hyphens.
            origin: An `Http`, `RedisStream`, `PubSub` or `DeadLetterQueue`. Omit it to read a queue.
            job: The job to run for each message.
            queue: A queue name or kombu `Queue`.
            exchange: An exchange to bind the queue to.
            exchange_type: That exchange's type.
            routing_keys: The keys of the bindings.
            read: `Fields` (the default), `CloudEvents` or a function from `Delivered` to `Incoming`.
            declare: Pass False to use an existing queue without declaring it.
            queue_arguments: For example `{"x-queue-type": "quorum"}`.
            url: The queue's broker, if it is not the app's.

        Returns:
            The source.

        Raises:
            UsageError: The name or queue is already in use, or `read` does not match the handler's parameters.
        """
        options = QueueOptions(queue, exchange, exchange_type, routing_keys, queue_arguments, declare, url)
        return declare_source(self, name, origin, job, read, options)

    def webhooks(self, *names: str) -> Webhooks:
        """Build an ASGI app that receives webhooks.

        Args:
            names: The webhook sources to serve. Defaults to all.

        Returns:
            The app to mount, as in `fastapi.mount("/hooks", harness.webhooks())`.
        """
        return Webhooks(self, names)

    def attach(self, content: Any, *, keep: bool = False) -> Attached[Any]:
        """Upload a large argument to `harness_attach_store`.

        Args:
            content: Bytes, or a value that pydantic can serialize as JSON.
            keep: Whether to exempt it from pruning.

        Returns:
            A reference to pass for a parameter annotated `Attached[…]`.

        Raises:
            ConfigError: No store is configured.
            ContentNotStored: The upload failed.
        """
        return upload(content, self.attachments, keep=keep)

    def migrate(self) -> None:
        """Create or upgrade the tables in the configured database, and in `harness_once_databases`.

        Raises:
            MigrationBlocked: Another session held a lock for too long. Earlier migrations remain applied.
            TablesUnusable: One of `harness_once_databases` could not be migrated. The others were.
        """
        upgrade(self.database, self.settings.schema_name)
        create_tables(get_once_databases(self))

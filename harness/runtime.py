"""The state of one Celery app: settings, database, store, events, sources and jobs.

Each part is imported on first use, which keeps SQLAlchemy and pydantic out of a process that only sends plain tasks.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeGuard, cast
from weakref import WeakKeyDictionary

from celery import Celery, Task
from kombu.serialization import prepare_accept_content
from kombu.utils.imports import symbol_by_name

from harness.core.conf import read_enabled
from harness.core.errors import ConfigError, UsageError
from harness.core.loggers import keep_enabled
from harness.outcomes.outcome import Events, JobEvent
lazy from harness.arguments.digest import ArgumentForms
lazy from harness.attachments import Attachments
lazy from harness.brokers import compression
lazy from harness.brokers.messages import decode_arguments, serves_highest_first
lazy from harness.db.pooling.shared_connection import SharedConnection
lazy from harness.db.timeouts.silence import choose_patience
lazy from harness.delivery.context import Context
lazy from harness.delivery.renewal import Renewer
lazy from harness.observe import reports as observe
lazy from harness.schema.capabilities import check_schema
lazy from harness.settings import DAY, read_settings
lazy from harness.store.dead_letter_search import Argument
lazy from harness.store.dead_letters import Destination
lazy from harness.store.django_tests import isolate
lazy from harness.store.store import Store
lazy from harness.transaction.adapters import Adapters

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from harness.arguments.validation import Signature
    from harness.core.errors import HarnessError
    from harness.db.database import Database
    from harness.delivery.job import Job
    from harness.delivery.types import Delivery, JobSpec
    from harness.failures.failure import Failure
    from harness.schema.tables import Tables
    from harness.settings import Settings
    from harness.store.store import FeatureRows

    class JobBase(Task):
        """A `JobTask`, for the modules that cannot import that class. At run time this is `Task`."""

        is_job: ClassVar[bool]
        _options_in_use: ClassVar[tuple[Any, ...]]

        @property
        def refusal(self) -> HarnessError | None: ...
        @property
        def harness(self) -> Runtime: ...
        @property
        def spec(self) -> JobSpec: ...
        @property
        def signature_of_handler(self) -> Signature: ...
        def invoke(self, args: tuple[Any, ...], kwargs: dict[str, Any], session: Session, job: Job) -> Any: ...

else:
    JobBase = Task

#: Instantiated for an app that uses `JobTask` without declaring a harness.
HARNESS_CLASS = "harness:Harness"
_import_once = cache(symbol_by_name)
#: The apps whose harness `Runtime.of` is creating. It is registered before it has been installed on the app.
_being_created: set[Celery] = set()


class Runtime:
    """The base class of `Harness`, which lower layers obtain with `Runtime.of(app)`. Everything loads lazily."""

    def __init__(self, app: Celery, **settings: Any) -> None:
        app = _unwrap(app)
        if app in _by_app:
            raise ConfigError(f"{app!r} already has a Harness. Get it with Harness.of(app).")
        self.app = app
        self.overrides = settings
        #: The app's `Source`s by name.
        self.sources: dict[str, Any] = {}
        self.events = Events()
        #: The worker's counters (`harness.worker.reporting.counters`). Set only in its main process, if needed.
        self.counts: Any = None
        #: In a worker's main process, the sidecars that it is elected to run.
        self.elected_roles: frozenset[str] = frozenset()
        #: Whether a send in the caller's transaction has looked at the schema's version.
        self.has_checked_schema = False
        #: Yields the session that stores a transactional send, given the caller's. Only a test replaces it.
        self.divert_send: Callable[[Any], AbstractContextManager[Any]] = nullcontext
        #: Why this process makes every job wait: it was spawned without something that their transactions need.
        self.refusal: Failure | None = None
        _by_app[app] = self
        keep_enabled()

    @classmethod
    def of(cls, app: Celery) -> Self:
        """Get an app's harness, creating it from the app's configuration if needed.

        Args:
            app: The Celery app, or a proxy such as `current_app`.

        Returns:
            The app's harness.
        """
        app = _unwrap(app)
        if (found := _by_app.get(app)) is None or app in _being_created:
            found = _create_once(app)
        return found  # type: ignore[return-value]

    @classmethod
    def get_job_options(cls) -> tuple[Any, ...]:
        """Return every `Option` of a job, including those of features. Jobs can be defined before their harness."""
        return cast(tuple[Any, ...], _import_once(HARNESS_CLASS).get_job_options())

    @property
    def job_rows(self) -> tuple[Callable[[Tables], FeatureRows], ...]:
        """The features' classes of `FeatureRows`, which `Harness` supplies."""
        return ()

    def define_builtin_jobs(self) -> None:
        """Register the jobs that `Harness` adds to every app. Idempotent."""

    @cached_property
    def worker_extensions(self) -> Any:
        """The `WorkerExtensions` that `Harness` supplies."""
        raise NotImplementedError

    @classmethod
    def instances(cls) -> list[Self]:
        """Return every harness in this process."""
        return [harness for harness in _by_app.values() if isinstance(harness, cls)]

    @cached_property
    def disabled_reason(self) -> str:
        """Why the harness is off in this process, or an empty string. Raises ConfigError."""
        return "" if read_enabled(self.app.conf, self.overrides) else "harness_enabled or HARNESS_ENABLED is false."

    def disable(self, reason: str) -> None:
        """Turn the harness off in this process, and in those forked from it."""
        self.disabled_reason = reason
        self.__dict__.pop("store", None)

    def require_enabled(self) -> None:
        """Raise ConfigError if the harness is off in this process."""
        if self.disabled_reason:
            raise ConfigError(f"The harness is turned off in this process. {self.disabled_reason}")

    @cached_property
    def settings(self) -> Settings:
        """The validated settings. Raises ConfigError if any is invalid."""
        settings = read_settings(self.app, self.overrides, enabled=not self.disabled_reason)
        compression.max_decoded_bytes = settings.max_decoded_bytes
        observe.subscribe_all(self.events, sentry=settings.sentry)
        return settings

    @cached_property
    def database(self) -> Database:
        """The harness's own connection pool. A forked process opens new connections."""
        self.require_enabled()
        settings = self.settings
        database = self.adapters.create_database(settings.pool_size, settings.schema_name)
        database.check_schema = partial(check_schema, schema=settings.schema_name)
        database.patience = choose_patience(settings.run_lease)
        if "django" in sys.modules and settings.sessions is None:
            isolate(database, settings.django_alias or "default", settings.schema_name)
        return database

    @cached_property
    def shared(self) -> SharedConnection:
        """The connection that the threads of a worker's main process share."""
        return SharedConnection(self.database)

    @cached_property
    def adapters(self) -> Adapters:
        settings = self.settings
        return Adapters(settings.database_url, settings.django_alias, settings.sessions)

    @property
    def database_url(self) -> str:
        """The database's URL, including its password. To connect, use `database`, which runs the connection hooks."""
        if self.settings.database is None and self.settings.sessions is None:
            return self.settings.database_url
        return self.database.url.render_as_string(hide_password=False)

    def build_context(self, delivery: Delivery, spec: JobSpec | None = None, payload: Any = None) -> Context:
        """Return the executor's context for a delivery."""
        timeouts = self.settings.get_timeouts(spec)
        return Context(
            self.database,
            self.store,
            delivery,
            timeouts,
            spec,
            payload,
            highest_first=self.highest_first,
            refusal=self.refusal,
        )

    @cached_property
    def highest_first(self) -> bool:
        """Whether a higher priority is the more urgent one on this app's broker."""
        return serves_highest_first(self.app.conf)

    @cached_property
    def store(self) -> Store:
        self.require_enabled()
        forms = ArgumentForms(self._signature, partial(decode_arguments, self.app), self._drops_conflicts)
        store = Store.of(self.settings.schema_name).with_forms(forms, self._remember)
        store.job_rows = [queries(store.tables) for queries in self.job_rows]
        return store

    @cached_property
    def renewer(self) -> Renewer:
        """Renews the leases of the jobs that this worker is running."""
        return Renewer(self.shared, self.store.holders, self.settings.run_lease)

    @cached_property
    def attachments(self) -> Attachments:
        """The store for this service's `Attached` arguments."""
        settings = self.settings
        return Attachments(settings.service, settings.attach_store, settings.attach_above, settings.attach_read)

    def _signature(self, task: str) -> Signature | None:
        """Return the signature of `task`, or None if it is not one of the app's jobs."""
        found = self.app.tasks.get(task)
        return found.spec.signature if is_job(found) else None

    def _drops_conflicts(self, task: str) -> bool:
        found = self.app.tasks.get(task)
        return is_job(found) and found.spec.drops_conflicts

    def fence_retention(self, task: str, remember: float | None) -> float:
        """Return a job's `remember`, raised to cover its sources' resend windows. 0 means `harness_processed_ttl`."""
        origins = [source.origin for source in self.sources.values() if source.origin and source.job.name == task]
        needed: float = max((origin.resend_window for origin in origins), default=0.0) + DAY
        return needed if needed > (remember or self.settings.processed_ttl) else remember or 0.0

    def _remember(self, task: str) -> float:
        found = self.app.tasks.get(task)
        return float(found.spec.remember) if is_job(found) else 0.0

    @cached_property
    def accepts(self) -> Any:
        """The accepted content types, or None for all."""
        return prepare_accept_content(self.app.conf.accept_content)

    def tasks(self) -> list[JobBase]:
        """Return the tasks of the app's valid jobs, sorted by name."""
        # `app.tasks` takes its own lock and then that of `finalize()`, whose receivers may read `app.tasks`.
        if not self.app.autofinalize:
            self.app.finalize()
        registry = self.app.tasks
        self.define_builtin_jobs()
        tasks = [task for _, task in sorted(registry.items())]
        return [task for task in tasks if is_job(task) and task.refusal is None]

    def jobs(self) -> dict[str, JobSpec]:
        """Return the app's jobs by task name."""
        return {task.name: task.spec for task in self.tasks()}

    def is_atomic(self, name: str) -> bool:
        """Return False for the name of a job with `atomic=False`, and True for any other."""
        task = self.app.tasks.get(name)
        return not is_job(task) or task.refusal is not None or bool(task.spec.atomic)

    def is_external(self, name: str) -> bool:
        """Return whether `name` is that of a job with `effects="external"`."""
        task = self.app.tasks.get(name)
        return is_job(task) and task.refusal is None and task.spec.external is not None

    def may_read_key(self, name: str) -> bool:
        """Return False if the task is known and its handler gets no `Job`, so that it has no idempotency key."""
        task = self.app.tasks.get(name)
        if not is_job(task) or task.refusal is not None:
            return task is None or is_job(task)
        signature = task.signature_of_handler
        return "job" in signature.injected.values() or signature.batch_parameter is not None

    def destination(self, task: str | None, queue: str | None, *, current_limits: bool = False) -> Destination:
        """Return the target of a redirected replay. Raises UsageError if `task` is not a job."""
        if task is None:
            return Destination(queue=queue, current_limits=current_limits)
        if (spec := self.jobs().get(task)) is None:
            raise UsageError(f"This app has no job {task}. It has {', '.join(self.jobs()) or 'none'}.")
        return Destination(task, spec.consumer, queue, current_limits)

    def argument(self, name: str, text: str) -> Argument:
        """Build a dead letter filter for an argument, whether it was passed by name or by position.

        `text` is its value, as JSON or a plain string.
        """
        try:
            value = json.loads(text, parse_constant=str)
        except ValueError, RecursionError:
            value = text
        positions = []
        for task, spec in self.jobs().items():
            names = [
                each.name for each in spec.signature.sent.parameters.values() if each.kind is not each.KEYWORD_ONLY
            ]
            if name in names:
                positions.append((task, names.index(name)))
        return Argument(name, value, tuple(positions))

    def report(self, event: JobEvent) -> None:
        """Report a committed event to its subscribers, ignoring their failures."""
        observe.report(self.database, self.store, self.events, event)

    def forget_settings(self) -> None:
        """Read the settings again on their next use, and rebuild what depends on them."""
        self.close()
        for name in ("settings", "store", "attachments"):
            self.__dict__.pop(name, None)

    def close(self) -> None:
        """Close this process's connections."""
        self.__dict__.pop("shared", None)
        if "adapters" in self.__dict__:
            self.__dict__.pop("adapters").dispose()
        database = self.__dict__.pop("database", None)
        if database is not None:
            database.dispose()


_by_app: WeakKeyDictionary[Celery, Runtime] = WeakKeyDictionary()


def _create_once(app: Celery) -> Runtime:
    """Create the app's harness, or wait for the thread that is creating it."""
    create: Callable[[Celery], Runtime] = symbol_by_name(HARNESS_CLASS)
    with app._finalize_mutex:  # a harness adds tasks, which it must not do while another thread binds them all
        if (found := _by_app.get(app)) is not None:
            return found
        _being_created.add(app)
        try:
            return create(app)
        finally:
            _being_created.discard(app)


def is_job(task: object) -> TypeGuard[JobBase]:
    """Return whether `task` is a job. With `task_cls=JobTask`, Celery's built-in tasks have that class but are not."""
    return getattr(task, "is_job", False)


def has_harness(app: Celery) -> bool:
    """Return whether the app's harness has been created."""
    return _unwrap(app) in _by_app


def _unwrap(app: Celery) -> Celery:
    """Return the app behind a proxy such as `current_app`, which may later lead to another."""
    while hasattr(app, "_get_current_object"):
        app = app._get_current_object()
    return app

"""`Harness`, the entry point of the public API."""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Literal, overload

from celery import Celery, Task

from harness import periodic
from harness.brokers import sending
from harness.canvas import chords
from harness.canvas import map as canvas
from harness.control import Controls
from harness.core.attached import Attached, serialize_content
from harness.core.errors import UsageError
from harness.features.limits.step import collect_limits
from harness.features.limits.values import Limit
from harness.features.once.api import Once
from harness.features.once.queries import OnceFences
from harness.features.sources.source import Receives
from harness.features.sources.webhooks import Webhooks
from harness.jobs.activation import activate
from harness.jobs.bases import combine
from harness.jobs.handlers import check_function, reject_duplicate_name
from harness.jobs.options.option import Option
from harness.jobs.sending import current_sink
from harness.jobs.task import JobTask
from harness.jobs.typed import BoundDecorator, Decorator, F, TypedJob
from harness.options import OPTIONS
from harness.worker import bootsteps
from harness.worker.extensions import WorkerExtensions


class Harness(Once, Controls, Receives):
    """Enable jobs and tracked tasks on a Celery app. Settings are read and connections opened on first use.

    Args:
        app: The Celery app.
        settings: Overrides for the app's `harness_*` settings, without the prefix, such as `sessions=SessionLocal`,
            `database="django"` or `track=["*"]`.

    Raises:
        ConfigError: The app already has a harness.
    """

    job_rows = (OnceFences,)

    def __init__(self, app: Celery, **settings: Any) -> None:
        super().__init__(app, **settings)
        sending.install(app, partial(current_sink, self))
        activate(app)
        app.steps["worker"].add("harness.wiring:HarnessStep")
        bootsteps.install(self)
        periodic.install_tasks(self)
        chords.install_chord_unlock(self)
        canvas.install_map(self, JobTask)

    @classmethod
    def get_job_options(cls) -> tuple[Option, ...]:
        return OPTIONS

    @cached_property
    def worker_extensions(self) -> WorkerExtensions:
        from harness.wiring import build_worker_extensions

        return build_worker_extensions(self)

    def limits(self) -> dict[str, Limit]:
        """Return the limits of the app's jobs by name."""
        return collect_limits(self.jobs().values())

    @overload
    def job(self, function: F, /) -> "TypedJob[F]": ...

    @overload
    def job(self, function: None = None, /, *, bind: Literal[True], **options: Any) -> BoundDecorator: ...

    @overload
    def job(self, function: None = None, /, *, bind: Literal[False] = False, **options: Any) -> Decorator: ...

    def job(self, function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
        """Turn a function into a job. Short for `@app.task(base=JobTask, …)`.

        Args:
            function: The handler, when the decorator is used without options.
            options: Any option of `app.task` or `JobTask`. `base` may be any task class, and defaults to the app's.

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
        data = serialize_content(content)
        attached = Attached.of(data)
        attached.url = self.attachments.put(data, keep=keep)
        return attached

    def migrate(self) -> None:
        """Create or upgrade the tables in the configured database.

        Raises:
            MigrationBlocked: Another session held a lock for too long. Earlier migrations remain applied.
        """
        from harness.schema.migrations import upgrade  # imported lazily, because workers do not need Alembic

        upgrade(self.database, self.settings.schema_name)

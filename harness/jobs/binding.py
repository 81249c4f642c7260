"""Bind a job's class to its app, and check its definition.

Binding checks the options against an outline of the handler. `complete` builds its validator when the job is first
used, by which time the types below it in its module exist. A starting worker does that for every job.
"""

import functools
import inspect
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from celery import Celery, Task
from celery.app.task import Context
from celery.local import Proxy
from sqlalchemy.orm import Session

from harness.arguments.hints import list_caveats, read_signature
from harness.arguments.validation import Signature
from harness.core.errors import HarnessError, SignatureError, UsageError
from harness.core.forks import PerProcess
from harness.delivery.job import Batch, Job
from harness.delivery.types import CURRENT_DELIVERY
from harness.jobs.activation import activate, note_job
from harness.jobs.bases import inherit_app_task, overrides
from harness.jobs.coroutines import support_coroutines
from harness.jobs.invocation import intercept_decorated, is_decorated
from harness.jobs.options import check_options, read_options
from harness.jobs.options.names import check_names
from harness.jobs.options.option import warn_once
from harness.jobs.options.retries import BY_POLICY, DELAY_OPTIONS
from harness.jobs.options.values import spells_flag
from harness.jobs.transactions import check_transaction_options, is_async
from harness.runtime import Runtime, is_job

#: `JobTask` or one of its subclasses. That class imports this module, and this one sets its private attributes.
JobClass = Any
#: Parameters annotated with these types are injected.
INJECTED: Mapping[type, str] = {Session: "session", Job: "job"}
#: The name prefix of Celery's built-in tasks.
RESERVED = "celery."
#: Seconds to wait for another thread's `bind`. It runs the application's hooks, which may be waiting for this thread.
_PATIENCE = 10.0


def read_class_options(cls: JobClass) -> None:
    """Note the decorator's options, and move `retry=` and `validate=` aside, so that they hide no method."""
    given = dict(vars(cls)) if vars(cls).get("_decorated") else {}
    cls._first_bind = FirstBind(cls, given["app"]) if "app" in given else None
    cls.harness_max_retries = given.get("max_retries", BY_POLICY)
    cls.harness_delays = {name: given[name] for name in DELAY_OPTIONS if name in given}
    if "retry" in vars(cls) and getattr(cls.retry, "__name__", "") != "retry":
        cls._retry_only = vars(cls)["retry"]
        del cls.retry
    if spells_flag(vars(cls).get("validate")):
        cls._validate_arguments = cls.validate
        if callable(getattr(super(cls, cls), "validate", None)):
            del cls.validate


def bind_and_check(cls: JobClass, app: Celery, base: JobClass, bind: Callable[[Celery], object]) -> None:
    """Implement `JobTask.bind`. `base` is `JobTask` itself, and `bind` is Celery's method."""
    activate(app)
    cls._refusal = None
    # `register_task` stores a generated name on the instance only.
    name: Any = cls.name or next((name for name, task in app._tasks.items() if type(task) is cls), None)
    cls.name = name
    try:
        # An application factory may assign `app.Task` after the job was defined.
        rebased = inherit_app_task(cls, base)
        if rebased and cls.name in app._tasks:
            cls.__init__(app._tasks[cls.name])
        bind(app)
        _configure(cls, base, rebased)
    except HarnessError as error:
        if app._finalize_mutex._is_owned():
            cls.is_job = True
            cls._refusal = error
            return
        if type(app._tasks.get(cls.name)) is cls:
            del app._tasks[cls.name]  # Celery has registered it already
        raise
    if cls.is_job and is_async(cls):
        support_coroutines(cls)
    note_job(app, cls)


def _configure(cls: JobClass, base: JobClass, rebased: bool) -> None:
    cls.is_job = bool(cls.name) and not is_builtin_task(cls)
    if not cls.name:
        return  # a base class, which Celery binds when anything reads its `app`. Its subclasses may be jobs
    if not cls.is_job:
        # With `task_cls=JobTask`, Celery's built-in tasks get this class too. They remain plain tasks.
        cls.Strategy = Task.Strategy
        cls.Request = Task.Request
        cls.acks_late = Task.acks_late
        if cls.max_retries is BY_POLICY:
            cls.max_retries = Task.max_retries
        return
    values = read_options(cls)
    options = Runtime.get_job_options()
    cls._options_in_use = tuple(option for option in options if option.is_used(values[option.name]))
    if "_outline" in vars(cls) and not rebased:
        # Finalizing the app binds each task again, and only the configuration can have changed.
        if cls._outline is not None:
            check_options(cls, cls._outline, values)
        return
    function, reading = _describe_handler(cls, base, validate=values["validate"])
    outline = _read_outline(function, reading)
    intercept_decorated(function)
    reject_async_hooks(cls)
    if outline is not None:
        _check_definition(cls, base, outline, values)
    if cls.effects == "external" and values["atomic"] and cls.Request == base.Request:
        cls.Request = "harness.worker.request:ExternalRequest"
    own = inspect.getattr_static(cls, "throws")
    cls.throws = own if isinstance(own, Throws) else Throws(own)
    # Celery's own check would also run in beat and the canvas, where its error is lost.
    cls.checks_arguments = cls.checks_arguments or bool(cls.typing)
    cls.typing = False
    # Celery calls an errback with several parameters in-process. With one, it sends a message.
    cls.__header__ = staticmethod(_errback_signature)
    cls._dump_pydantic_arguments = None  # `Signature.write` covers `pydantic=True`
    cls._outline = outline
    cls._signature_of_handler = None
    cls._read_signature = staticmethod(functools.partial(Signature.of, function, INJECTED, **reading))
    if overrides(cls, "__call__", base) and not hasattr(cls.__call__, "begins_delivery"):
        # A custom `__call__` wraps the handler, inside the transaction.
        cls._call_handler = cls.__call__
        cls.__call__ = _with_delivery(cls.__call__)


def _describe_handler(cls: JobClass, base: JobClass, *, validate: bool) -> tuple[Any, dict[str, Any]]:
    """Return the job's function, and the keywords with which `Signature` reads it."""
    function = getattr(cls, "__wrapped__", cls.run)
    declared = inspect.getattr_static(cls, "__wrapped__" if hasattr(cls, "__wrapped__") else "run")
    bound = not isinstance(declared, staticmethod | classmethod)
    check_handler(cls, function, bound)
    return function, {
        "bound": bound,
        "objects": (Context, BaseException),
        "batch_type": Batch,
        "validate": validate,
        "wrapped": is_decorated(function) or overrides(cls, "__call__", base),
        "job": cls.name,
    }


def _read_outline(function: Any, reading: Mapping[str, Any]) -> Signature | None:
    """Return the handler's outline, or None if a hint names something that its module may still define."""
    try:
        return Signature.outline(function, INJECTED, **reading)
    except SignatureError as error:
        if not isinstance(error.__cause__, NameError):
            raise
    return None


def _check_definition(cls: JobClass, base: JobClass, signature: Signature, values: Mapping[str, Any]) -> None:
    check_names(cls, base, Runtime.get_job_options(), signature)
    check_options(cls, signature, values)
    check_transaction_options(cls, signature, atomic=values["atomic"])


def complete(cls: JobClass, base: JobClass) -> Signature:
    """Read a bound job's hints in full, and make the checks that have waited for them.

    Raises:
        HarnessError: The definition is invalid. That is not remembered, since its module may not be fully imported.
    """
    signature: Signature = cls._read_signature().with_store(lambda: Runtime.of(cls.app).attachments)
    if cls._outline is None:
        _check_definition(cls, base, signature, read_options(cls))
    for model in signature.model_classes:
        for caveat in list_caveats(model):
            warn_once(f"{cls.name}: {caveat}")
    cls._outline = cls._signature_of_handler = signature
    return signature


def find_refusal(task: Any) -> HarnessError | None:
    """Return the definition error of an invalid job. This completes the checks of its definition."""
    try:
        _ = task.is_job and task.signature_of_handler
    except HarnessError as error:
        return error
    return None


def get_sent_parameters(task: Any) -> Mapping[str, inspect.Parameter]:
    """Return the parameters that a job's messages carry, also before the types in its hints are defined."""
    outline: Signature | None = getattr(task, "_outline", None)
    return (read_signature(task.run) if outline is None else outline.sent).parameters


class Throws:
    """Descriptor for `throws`, the exceptions that Celery, Sentry and tracers treat as expected.

    During a delivery it covers every exception, because the harness reports the outcome itself. In hooks it has the
    application's value, so that a dead job's span is marked like that of a failed plain task.
    """

    def __init__(self, own: Any) -> None:
        self.own = own

    def __get__(self, task: Task | None, owner: Any = None) -> Any:
        return self.own if task is None or CURRENT_DELIVERY.get() is None else (Exception,)


def _with_delivery(call: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a custom `__call__` so that the delivery starts before it runs."""

    @functools.wraps(call)
    def __call__(self: Any, *args: Any, **kwargs: Any) -> Any:
        return self._begin(functools.partial(call, self), args, kwargs)

    vars(__call__)["begins_delivery"] = True
    return __call__


def _errback_signature(task_id: str) -> None:
    """Provide the signature that makes Celery send an errback as a message."""


# -- the function that a job is defined from ---------------------------------------------------------------------------


def check_function(function: Any) -> None:
    """Raise `UsageError` if `@harness.job` decorates something other than a named function."""
    _reject_task(function)
    if isinstance(function, str):
        raise UsageError(f"harness.job({function!r}): pass the name as a keyword: @harness.job(name={function!r}).")
    if isinstance(function, functools.partial):
        raise UsageError(
            f"@harness.job cannot decorate {function!r}: a partial has no name. Write a function that calls it."
        )
    if inspect.isclass(function):
        raise UsageError(
            f"@harness.job cannot decorate the class {function.__qualname__}. Write a function that instantiates and "
            "calls it."
        )
    if not callable(function) or isinstance(function, staticmethod) or not hasattr(function, "__name__"):
        raise UsageError(f"@harness.job must decorate a module-level function, got {function!r}.")
    if function.__name__ == "<lambda>":
        raise UsageError(
            f"@harness.job cannot decorate a lambda (in {function.__module__}): Celery needs a name. Use def."
        )


def check_handler(job: type[Task], function: Any, bound: bool) -> None:
    """Raise `UsageError` if the handler is already a task or is an unbound method."""
    _reject_task(function)
    try:
        first = next(iter(read_signature(function).parameters.values()), None)
    except TypeError, ValueError:
        return  # `Signature.of` reports it
    if first is None or bound:
        return
    if first.name in ("self", "cls") and first.annotation is first.empty and "run" in job.__dict__:
        raise UsageError(
            f"{job.name}: the first parameter is {first.name!r}, but the job is not bound. Set bind=True to receive "
            "the task. If this is a method, use a module-level function instead."
        )


def reject_async_hooks(job: type[Task]) -> None:
    """Raise `UsageError` for a hook that is an `async def`, which Celery would call but never run."""
    for name in ("before_start", "on_success", "on_retry", "on_failure", "after_return"):
        if inspect.iscoroutinefunction(getattr(job, name)):
            raise UsageError(
                f"{job.name}: {name} is an async def, but Celery does not await hooks, so it would never run. Write "
                "it with def, and call asyncio.run() in it if it has to await something."
            )


def _reject_task(function: Any) -> None:
    # `isinstance` would evaluate a proxy.
    function = function.__func__ if isinstance(function, staticmethod) else function
    if not (issubclass(type(function), Proxy) or isinstance(function, Task)):
        return
    try:
        name = str(function.__name__)
    except Exception:  # a proxy whose task cannot be created
        name = "This"
    raise UsageError(
        f"`{name}` is already a task. Replace @app.task with @harness.job, or use @app.task(base=JobTask)."
    )


def is_builtin_task(cls: type[Task]) -> bool:
    """Return whether Celery itself defines the task. Raises `UsageError` for other tasks with a reserved name."""
    if not str(cls.name).startswith(RESERVED):
        return False
    _reject_task(vars(cls).get("__wrapped__"))  # a task proxy also reports a Celery module
    if str(cls.__module__).partition(".")[0] == "celery":
        return True
    raise UsageError(
        f"{cls.name}: names that begin with {RESERVED!r} are reserved for Celery's built-in tasks. Give the "
        f'job another one: name="{cls.name.removeprefix(RESERVED)}".'
    )


def reject_duplicate_name(task: Task, function: Any) -> None:
    """Raise `UsageError` if Celery returned an existing plain task with the same name."""
    if not is_job(task):
        raise UsageError(
            f"Cannot register {getattr(function, '__qualname__', function)!s} as job {task.name!r}: a plain task in "
            f"{type(task).__module__} already has that name. Rename one of them."
        )


# -- the first use -----------------------------------------------------------------------------------------------------


class FirstBind:
    """Keep other threads from using a job that is not bound yet.

    Celery creates a decorated task on its first use, and registers it before binding it. Binding a job takes long
    enough for another thread to find it in the registry. This intercepts the task's public attributes until its class
    is bound, and so costs nothing afterwards.
    """

    def __init__(self, job: Any, app: Celery) -> None:
        self._job = job
        self._app = app
        self._creator = threading.current_thread()
        self._lock: PerProcess[Any] = PerProcess(threading.RLock)
        self._is_bound = False

        def get_attribute(task: Any, name: str) -> Any:
            if name != "bind" and not name.startswith("_"):  # Celery reads those with its finalize lock
                self._ensure_bound()
            return super(job, task).__getattribute__(name)

        job.__getattribute__ = get_attribute

    @contextmanager
    def take_turn(self) -> Iterator[bool]:
        """Yield whether this thread should bind the class. If not, another thread is doing that.

        A thread that is finalizing the app does not wait, because the other's hooks may need Celery's finalize lock.
        """
        with self._hold_lock(0 if self._app._finalize_mutex._is_owned() else _PATIENCE) as is_held:
            yield is_held
            if is_held and not self._is_bound:
                self._is_bound = True
                del self._job.__getattribute__

    def _ensure_bound(self) -> None:
        if threading.current_thread() is self._creator or self._lock.get()._is_owned():
            return
        with self._hold_lock(_PATIENCE) as is_held:
            # The creator has not got that far, has found the definition invalid, or was left behind by a fork.
            if is_held and not self._is_bound:
                self._job.bind(self._app)

    @contextmanager
    def _hold_lock(self, seconds: float) -> Iterator[bool]:
        self._app.conf.get("task_annotations")  # loading the configuration takes a lock, and its receivers use tasks
        lock = self._lock.get()
        is_held = lock.acquire(timeout=seconds)
        try:
            yield is_held
        finally:
            if is_held:
                lock.release()

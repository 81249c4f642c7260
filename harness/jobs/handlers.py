"""Validate the function that a job is defined from."""

import functools
import inspect
from typing import Any

from celery import Task
from celery.local import Proxy

from harness.arguments.hints import read_signature
from harness.core.errors import UsageError
from harness.runtime import is_job

#: The name prefix of Celery's built-in tasks.
RESERVED = "celery."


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
    is_self = first is not None and first.name in ("self", "cls") and first.annotation is first.empty
    if first is not None and is_self and not bound and "run" in job.__dict__:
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

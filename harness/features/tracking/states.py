"""Notice a tracked task's calls of `update_state()`, without reading the result backend.

Each call is progress. A task that sets `FAILURE` and then raises `Ignore` has failed, and its `Ignore` carries that
error from the pool to the task's request.
"""

import functools
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from celery import Task, states
from celery.exceptions import Ignore

from harness.arguments.hints import read_signature
from harness.core.text import bounded, class_name, safe_str, type_name
from harness.delivery.last_progress import LAST_PROGRESS
from harness.failures.failure import MESSAGE_BYTES
from harness.worker.reporting.runs import RunError

#: The attribute that holds the error, on the task's context and then on its `Ignore`.
_STATED = "harness_stated_error"
_CLASS_NAME = re.compile(r"[A-Za-z_][\w.]{0,200}")


def watch_states(task: Any) -> None:
    """Wrap the `update_state` of one task object, whichever of its classes defines it."""
    update_state = task.update_state

    @functools.wraps(update_state)
    def note_and_update(*args: Any, **kwargs: Any) -> Any:
        with suppress(Exception):  # the call itself reports wrong arguments
            _note(task.request, _name_arguments(update_state, args) | kwargs)
        return update_state(*args, **kwargs)

    task.update_state = note_and_update


def attach_stated_error(sender: Any, retval: Any = None, **_: Any) -> None:
    """Copy the error that a run has stated to its `Ignore`. This is a receiver of `task_postrun`."""
    if isinstance(retval, Ignore) and (error := getattr(sender.request, _STATED, None)):
        setattr(retval, _STATED, error)


def get_stated_error(ignore: BaseException) -> RunError | None:
    """Return the error of a run that has raised `ignore`, or None if its last state was not `FAILURE`."""
    return getattr(ignore, _STATED, None)


def _name_arguments(update_state: Any, args: tuple[Any, ...]) -> dict[str, Any]:
    """Name positional arguments as a base class does, or as Celery does if that class only passes them on."""
    if not args:
        return {}
    names = [*read_signature(update_state).parameters]
    if "state" not in names:
        names = [*read_signature(Task.update_state).parameters][1:]
    return dict(zip(names, args, strict=False))


def _note(request: Any, given: Mapping[str, Any]) -> None:
    task_id = given.get("task_id") or request.id
    LAST_PROGRESS.note(request.id or task_id)  # a thread that the task has started has no request
    if task_id != request.id:
        return
    if given.get("state") == states.FAILURE:
        setattr(request, _STATED, _read_error(given.get("meta")))
    else:
        vars(request).pop(_STATED, None)


def _read_error(meta: Any) -> RunError:
    """Read an exception, the dictionary in which result backends store one, or any other value."""
    name = type_name(meta) if isinstance(meta, BaseException) else class_name(Ignore)
    if isinstance(meta, Mapping) and _CLASS_NAME.fullmatch(str(meta.get("exc_type") or "")):
        name = meta["exc_type"]
        meta = meta.get("exc_message")
    lines = meta if isinstance(meta, list | tuple) else [meta or "The task set its state to FAILURE."]
    return RunError(name, bounded("\n".join(map(safe_str, lines)), MESSAGE_BYTES))

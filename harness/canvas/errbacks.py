"""Errbacks of Celery's documented form, `(request, exc, traceback)`, that are jobs.

Celery calls such a plain task in place. A job is sent: its argument is the failed task's id, as for any other errback,
and a header says the rest. The header is no part of the job's content: a further delivery of the failed job sends the
errback again, and may say it in other words.
"""

import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from celery import current_task
from celery.app.task import Context
from celery.utils.serialization import ensure_serializable
from kombu.utils import json

from harness.core.failure import classify
from harness.core.text import bounded, safe_str

FAILED = "harness_failed"
#: What a handler may read of the failed task's request, beside its id.
_OF_REQUEST = ("task", "args", "kwargs", "root_id", "parent_id", "retries", "hostname")
#: Characters. Together with all other headers it has to fit into one frame of AMQP, 128 KiB.
_LONGEST = 64_000

#: The request and the error of the job whose errbacks are sent now.
_failed: ContextVar[tuple[Any, BaseException] | None] = ContextVar("harness_failed", default=None)


@contextmanager
def failing(request: Any, error: BaseException) -> Iterator[None]:
    """Let the errbacks that are sent in this block tell of `error`."""
    token = _failed.set((request, error))
    try:
        yield
    finally:
        _failed.reset(token)


def headers_of_errback(
    sent: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any], parent_id: Any
) -> dict[str, str]:
    """The header for a job that is sent as an errback of this form; none for any other.

    Celery gives an errback the id of the failed task twice: as its first argument and as its parent's.
    """
    if not args or args[0] is None or args[0] != parent_id or _takes_id_alone(sent, args, kwargs):
        return {}
    request, error = _failed.get() or (current_task.request if current_task else None, None)
    # In place of the job's own error Celery may have made one of a chord, and handle it now.
    error = sys.exception() or error or RuntimeError(f"task {parent_id} has failed; its error is not known here")
    return {FAILED: _as_text(request if getattr(request, "id", None) == parent_id else None, error)}


def _takes_id_alone(sent: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """If not, it gets the other form. Where that does not fit either, its dead letter shows what it was called for."""
    try:
        sent.bind(*args, **kwargs)
        return True
    except TypeError:
        return False


def _as_text(request: Any, error: BaseException) -> str:
    values = ensure_serializable([getattr(request, name, None) for name in _OF_REQUEST], json.dumps)
    told, kind = dict(zip(_OF_REQUEST, values, strict=True)), type(error)
    # As a result backend keeps it, whose code makes the error again.
    said = {
        "exc_type": kind.__qualname__,
        "exc_module": kind.__module__,
        "exc_message": ensure_serializable(error.args, json.dumps),
    }
    text = json.dumps([told, said, classify(error).traceback])
    if len(text) > _LONGEST:
        said["exc_message"] = [bounded(safe_str(error), 4096)]
        text = json.dumps([told | {"args": None, "kwargs": None}, said, classify(error).traceback])
    return str(text)


def with_failure(task: Any, args: list[Any], headers: Mapping[str, Any]) -> list[Any]:
    """The arguments of a job; of an errback of this form with the request, the error and the traceback."""
    if not args or not isinstance(headers.get(FAILED), str):
        return args
    request, error, traceback = json.loads(headers[FAILED])
    return [Context(request, id=args[0]), task.backend.exception_to_python(error), traceback, *args[1:]]

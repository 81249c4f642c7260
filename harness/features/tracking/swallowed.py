"""Turn the errors that a tracked task logs and swallows into dead letters: `harness_track_swallowed`.

The pool passes such an error to the task's request along with its result. Since the task has finished, the dead
letter's message has no callbacks, and a header that keeps its runs from storing a result.
"""

import functools
import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from celery import Celery
from kombu.serialization import dumps, prepare_accept_content, registry

from harness.arguments.message import Message
from harness.brokers.messages import as_bytes, decode_payload
from harness.canvas.redis_results import PLAIN_TASK_WRAPPERS
from harness.failures.failure import Failure, Kind, classify
from harness.features.tracking.logged import ErrorLog

#: The header that holds the ID of a task that has already returned. Celery copies it to retries.
FINISHED = "harness_finished"
#: The fields that tie a task to others. Protocol 1 has them all in the body.
_CANVAS = ("callbacks", "errbacks", "chain", "chord", "group", "group_index", "taskset")


@dataclass(frozen=True, slots=True)
class Swallowed(Failure):
    """An exception that a task logged before it returned normally."""


class Returned(NamedTuple):
    """Takes the place of a task's formatted result on its way from the pool to the request."""

    text: str
    error: Swallowed


class SwallowingTracer:
    """Run Celery's tracer, and add the first error that the task has logged to a successful result."""

    def __init__(self, trace: Callable[..., Any]) -> None:
        self.trace = trace

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        errors: list[Swallowed] = []
        with closing(ErrorLog(lambda error: errors.append(_describe(error)), sys._getframe())):
            result = self.trace(*args, **kwargs)
        value, failure, runtime, text = result
        return (value, None, runtime, Returned(text, errors[0])) if errors and not failure else result


def _describe(error: BaseException) -> Swallowed:
    failure = classify(error)
    return Swallowed(Kind.transient, failure.error_type, failure.message, failure.traceback, failure.fingerprint)


def mark_finished(app: Celery, message: Message) -> Message:
    """Return a message that runs the same task without callbacks, and keeps its stored result."""
    headers = {name: value for name, value in message.headers.items() if name not in _CANVAS}
    payload = decode_payload(message, prepare_accept_content(app.conf.accept_content))
    canvas = payload if isinstance(payload, Mapping) else payload[2] or {}
    headers |= {FINISHED: headers.get("id") or canvas.get("id"), "ignore_result": True}
    message = replace(message, headers=headers)
    if not any(map(canvas.get, _CANVAS)):
        return message
    rest = {name: None if name in _CANVAS else value for name, value in canvas.items()}
    serializer = registry.type_to_name[message.content_type]
    _, encoding, body = dumps(rest if canvas is payload else (*payload[:2], rest), serializer=serializer)
    headers.pop("compression", None)
    return replace(message, body=as_bytes(body), content_encoding=encoding)


def prepare_replay(task: Any, headers: Any) -> None:
    """Protect the stored result if a message replays a finished task. Such a dead letter may outlast the setting."""
    if isinstance(headers, dict) and FINISHED in headers:
        keep_stored_results(task.backend.__class__)


@functools.cache
def keep_stored_results(backend: type[Any]) -> None:
    """Keep a class of result backend from storing the states of a task that has already returned.

    `ignore_result` is not enough: it does not cover `update_state()` or retries.
    """
    store_result = backend.store_result

    @functools.wraps(store_result)
    def store_unless_finished(self: Any, task_id: str, result: Any, *args: Any, **kwargs: Any) -> Any:
        headers = getattr(kwargs.get("request"), "headers", None)
        if isinstance(headers, dict) and FINISHED in headers and headers[FINISHED] == task_id:
            return result
        return store_result(self, task_id, result, *args, **kwargs)

    PLAIN_TASK_WRAPPERS.add(store_unless_finished)
    backend.store_result = store_unless_finished

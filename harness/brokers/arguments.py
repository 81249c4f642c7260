"""Serialize the job arguments in an outgoing message according to their handlers' type hints.

`serialize_body` handles every message that an app sends, including the callbacks embedded in it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from celery import Celery
from celery.canvas import Signature
from kombu.exceptions import EncodeError
from kombu.utils import json

from harness.core.message import digest, is_json

if TYPE_CHECKING:
    from harness.core import validation


def serialize_body(app: Celery, task: str, body: Any) -> Any:
    """Return a protocol 1 or 2 message body with its job arguments converted to JSON types.

    Arguments of plain tasks, and values that cannot be converted, are left to the message's serializer.
    """
    if is_json(body):
        return body
    if isinstance(body, Mapping):
        args, kwargs = _arguments(app, task, body.get("args"), body.get("kwargs"))
        return _serialize_signatures(app, {**body, "args": args, "kwargs": kwargs})
    args, kwargs, embedded = body
    return _serialize_signatures(app, (*_arguments(app, task, args, kwargs), embedded))


def build_original_header(original: Any, sent: Any) -> dict[str, str]:
    """Return the header that identifies the caller's `(args, kwargs, ...)`, if a container in them was rewritten."""
    from harness.deprecated.digests import ORIGINAL_DIGEST, link_digests  # only a job's producer loads pydantic

    try:
        forms = [(body["args"], body["kwargs"]) if isinstance(body, Mapping) else body[:2] for body in (original, sent)]
        before, after = ([*args, *kwargs.values()] for args, kwargs in forms)
        if not any(isinstance(old, dict | list | tuple) and old != new for old, new in zip(before, after, strict=True)):
            return {}
        return {ORIGINAL_DIGEST: link_digests(*(digest(*json.loads(json.dumps(form))) for form in forms))}
    except Exception:  # kombu cannot serialize the original, so no release has sent it
        return {}


#: Celery's map tasks, each with a function that converts one item to positional arguments.
CALLS: Mapping[str, Callable[[Any], Iterable[Any]]] = {"celery.map": lambda item: (item,), "celery.starmap": tuple}


def _arguments(app: Celery, task: Any, args: Any, kwargs: Any, *first: int) -> tuple[Any, Any]:
    """Serialize the arguments of `task`. `first` lists the positions to try for `args[0]`, in order."""
    if task in CALLS and isinstance(kwargs, Mapping) and {"task", "it"} <= kwargs.keys():
        return args, {**kwargs, "it": _items(app, task, kwargs["task"], kwargs["it"])}
    signature = get_handler_signature(app, task)
    if signature is not None and isinstance(args or (), Sequence) and isinstance(kwargs or {}, Mapping):
        for position in first or (0,):
            args, kwargs = signature.write(args or (), kwargs or {}, position)
    return args, kwargs


def _items(app: Celery, caller: str, mapped: Any, items: Any) -> Any:
    """Serialize the items of a `map` or `starmap` over the signature `mapped`."""
    signature = get_handler_signature(app, mapped.get("task")) if isinstance(mapped, Mapping) else None
    if signature is None:
        return items
    written = (signature.write(tuple(CALLS[caller](item)), {})[0] for item in items)
    return [item[0] if caller == "celery.map" else item for item in written]


def _serialize_signatures(app: Celery, value: Any) -> Any:
    """Return a copy of `value` with the arguments of every nested signature serialized."""
    if isinstance(value, Signature):
        # Unless the signature is immutable, Celery prepends the parent's result or the failed task's ID.
        first = (0,) if value.get("immutable") else (1, 0)
        args, kwargs = _arguments(app, value.get("task"), value.get("args"), value.get("kwargs"), *first)
        value = {**value, "args": args, "kwargs": kwargs}
    if type(value) is dict:
        return {key: _serialize_signatures(app, inside) for key, inside in value.items()}
    if type(value) in (list, tuple):
        return type(value)([_serialize_signatures(app, inside) for inside in value])
    return value


def get_handler_signature(app: Celery, task: Any) -> "validation.Signature | None":
    """Return the signature of the task's handler, or None if the task is not one of the app's jobs."""
    known = app._tasks.get(task)
    return known.signature_of_handler if getattr(known, "is_job", False) else None


def build_encode_error(task: str, error: EncodeError) -> EncodeError:
    """Build the error for a job argument that neither pydantic nor the message's serializer can encode."""
    return EncodeError(
        f"{task}: an argument cannot be serialized ({error}). Annotate the handler's parameter with the argument's "
        "type, which must survive a JSON round trip through pydantic. Secrets, excluded fields and subclasses of the "
        "annotated class do not."
    )

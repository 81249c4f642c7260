"""The arguments of jobs in a message that leaves: as pydantic writes what the jobs' handlers declare.

Begin with `written`. It sees every message of an app, however it is sent, and the callbacks embedded in one.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from celery import Celery
from celery.canvas import Signature
from kombu.exceptions import EncodeError
from kombu.utils import json

from harness.core import validation
from harness.core.message import digest
from harness.core.serialization import is_json
from harness.deprecated.digests import ORIGINAL_DIGEST, link_digests


def written(app: Celery, task: str, body: Any) -> Any:
    """The body of a message of `task`, in either of Celery's protocols, with the arguments of jobs in JSON.

    What is no argument of a job stays, and what has no such form: the message's serialiser may know it.
    """
    if is_json(body):
        return body
    if isinstance(body, Mapping):
        args, kwargs = _arguments(app, task, body.get("args"), body.get("kwargs"))
        return _with_steps(app, {**body, "args": args, "kwargs": kwargs})
    args, kwargs, embedded = body
    return _with_steps(app, (*_arguments(app, task, args, kwargs), embedded))


def build_original_header(original: Any, sent: Any) -> dict[str, str]:
    """Return the header that identifies the caller's `(args, kwargs, ...)`, if a container in them was rewritten."""
    try:
        forms = [(body["args"], body["kwargs"]) if isinstance(body, Mapping) else body[:2] for body in (original, sent)]
        before, after = ([*args, *kwargs.values()] for args, kwargs in forms)
        if not any(isinstance(old, dict | list | tuple) and old != new for old, new in zip(before, after, strict=True)):
            return {}
        return {ORIGINAL_DIGEST: link_digests(*(digest(*json.loads(json.dumps(form))) for form in forms))}
    except Exception:  # kombu cannot serialize the original, so no release has sent it
        return {}


#: Celery's tasks that call another one for each item, and how an item is called.
CALLS: Mapping[str, Callable[[Any], Iterable[Any]]] = {"celery.map": lambda item: (item,), "celery.starmap": tuple}


def _arguments(app: Celery, task: Any, args: Any, kwargs: Any, *first: int) -> tuple[Any, Any]:
    """Arguments of `task`, whose first positional one has one of the places `first`: the first where it fits."""
    if task in CALLS and isinstance(kwargs, Mapping) and {"task", "it"} <= kwargs.keys():
        return args, {**kwargs, "it": _items(app, task, kwargs["task"], kwargs["it"])}
    signature = signature_of(app, task)
    if signature is not None and isinstance(args or (), Sequence) and isinstance(kwargs or {}, Mapping):
        for place in first or (0,):
            args, kwargs = signature.write(args or (), kwargs or {}, place)
    return args, kwargs


def _items(app: Celery, caller: str, mapped: Any, items: Any) -> Any:
    """The items of a `map` or `starmap` of the signature `mapped`."""
    signature = signature_of(app, mapped.get("task")) if isinstance(mapped, Mapping) else None
    if signature is None:
        return items
    written = (signature.write(tuple(CALLS[caller](item)), {})[0] for item in items)
    return [item[0] if caller == "celery.map" else item for item in written]


def _with_steps(app: Celery, value: Any) -> Any:
    """`value` with the arguments of each signature in it written, too; the signatures themselves are not changed."""
    if isinstance(value, Signature):
        # A result, or the id of a failed job, is put before the arguments, unless the signature is immutable.
        first = (0,) if value.get("immutable") else (1, 0)
        args, kwargs = _arguments(app, value.get("task"), value.get("args"), value.get("kwargs"), *first)
        value = {**value, "args": args, "kwargs": kwargs}
    if type(value) is dict:
        return {key: _with_steps(app, inside) for key, inside in value.items()}
    if type(value) in (list, tuple):
        return type(value)([_with_steps(app, inside) for inside in value])
    return value


def signature_of(app: Celery, task: Any) -> validation.Signature | None:
    """That of the job's handler; None for what is no job of the app."""
    known = app._tasks.get(task)
    return known.signature_of_handler if getattr(known, "is_job", False) else None


def no_form(task: str, error: EncodeError) -> EncodeError:
    """The error for an argument that the message's serialiser does not know, either."""
    return EncodeError(
        f"{task}: an argument has no form in a message ({error}). Annotate the parameter of the handler with the type "
        "that is given, one that pydantic writes as JSON and reads back as an equal value. A secret, a field that is "
        "excluded, and a subclass of the annotated class do not come back."
    )

"""Pickle the ORM objects in a result as a plain task's commit would have left them: expired.

The job's commit leaves them loaded for hooks and encoders. A callback that unpickled those values and called `merge()`
would write them back, over whatever has changed since.
"""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from celery import Celery
from kombu.serialization import registry

from harness.runtime import is_job
from harness.transaction.types import ReturnedObjects

_PICKLE = "application/x-python-serialize"


def expire_if_pickled(
    app: Celery, loaded: ReturnedObjects, callback: Mapping[str, Any], backend: Any
) -> AbstractContextManager[None]:
    """Expire the objects within the block, if they reach `callback` in a pickle, through `backend` if given."""
    receivers = [(each, app.tasks.get(each.get("task"))) for each in _list_receivers(callback)]
    serializers = [_get_serializer(app, *each) for each in receivers] + ([backend.serializer] if backend else [])
    if any(registry.name_to_type.get(name) != _PICKLE for name in serializers):
        return nullcontext()
    # A type hint has a model written as JSON, for which it needs its values.
    return loaded.expired_again(with_models=not any(_writes_models(task) for _, task in receivers))


def _list_receivers(signature: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the tasks of a canvas that get its first argument."""
    kind = signature.get("subtask_type")
    if kind is None:
        yield signature
        return
    parts = signature.get("kwargs") or {}
    members = parts.get("header" if kind == "chord" else "tasks") or ()
    members = [members] if isinstance(members, Mapping) else list(members)
    for member in members[:1] if kind == "chain" else members:
        yield from _list_receivers(member)


def _get_serializer(app: Celery, signature: Mapping[str, Any], task: Any) -> str:
    chosen = (signature.get("options") or {}).get("serializer")
    return str(chosen or getattr(task, "serializer", None) or app.conf.task_serializer)


def _writes_models(task: Any) -> bool:
    if is_job(task):
        return bool(task.signature_of_handler.model_classes)
    return getattr(task, "_dump_pydantic_arguments", None) is not None

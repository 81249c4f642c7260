"""Pass the marks of a chord's results to its body.

The result backend collects plain JSON, so each member stores its marks there under a derived ID. The process that sends
the body reads them. Neither happens unless the body takes a model.
"""

import logging
from collections.abc import Iterator, Mapping
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from celery import Celery, states
from kombu.utils import json

from harness.arguments import marks
from harness.arguments.message import digest
from harness.brokers.arguments import takes_models
from harness.core.task_names import MAP_RESULTS
from harness.runtime import is_job

log = logging.getLogger("harness")


def store_marks(backend: Any, request: Any, result: Any) -> None:
    """Store the marks of a member's result. Call this before the member is counted."""
    if not (found := marks.get_marks(result)):
        return
    app = backend.app
    if _needs_marks(app, request.chord):
        result_id = _derive_id(request.group, request.group_index, json.loads(json.dumps(result)))
        backend.store_result(result_id, found, states.SUCCESS)
    elif unknown := [name for name in _list_receivers(request.chord) if name not in app.tasks]:
        log.warning(
            "The result of job %s reaches %s with every field set, because this worker has not registered that task. "
            "To keep fields unset, return model_dump(mode='json', exclude_unset=True).",
            request.id,
            unknown[0],
        )


def with_marks(backend: Any, group: str, body: Any, args: Any) -> Any:
    """Return the arguments of a chord's body with the marks that the members stored."""
    if not (args and type(args[0]) is list and _needs_marks(backend.app, body)):
        return args

    def load(index: int, result: Any) -> Any:
        if not isinstance(result, dict | list):
            return result
        stored = backend.get_task_meta(_derive_id(group, index, result), cache=False)
        return marks.mark(result, marks.parse(stored.get("result")))

    return (marks.join(load(index, result) for index, result in enumerate(args[0])), *args[1:])


def with_marks_from_plain_task(task: Any, signature: Any, args: Any) -> Any:
    """Like `with_marks`, if Celery is sending a chord's body from `chord_unlock` or after a plain member."""
    request = task.request
    if task.name == "celery.chord_unlock" and request.args:
        return with_marks(task.backend, request.args[0], signature, args)
    if request.chord and request.group and not is_job(task):
        return with_marks(task.backend, request.group, signature, args)
    return args


def _derive_id(group: str, index: int | None, result: Any) -> str:
    return str(uuid5(NAMESPACE_OID, f"{group}/marks/{index}/{digest([result], {}).hex()}"))


def _needs_marks(app: Celery, body: Any) -> bool:
    return any(takes_models(app, name) for name in _list_receivers(body))


def _list_receivers(step: Any) -> Iterator[str]:
    """Yield the names of the tasks that may receive a signature's first argument."""
    if isinstance(step, list | tuple):
        for member in step:
            yield from _list_receivers(member)
    elif isinstance(step, Mapping) and not step.get("immutable"):
        if step.get("subtask_type"):
            yield from _list_receivers([step["kwargs"].get(name) for name in ("tasks", "header")])
        elif step["task"] == MAP_RESULTS:
            yield from _list_receivers([step["options"].get(name) for name in ("link", "chain", "chord")])
        else:
            yield step["task"]

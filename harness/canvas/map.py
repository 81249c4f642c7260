"""Run each item of `map`, `starmap` and `chunks` as a job.

Celery's built-in tasks call the mapped task inline, which would bypass the fence. The worker converts their message
into a `harness.map` job whose callback sends the items. See `spread`.
"""

from collections.abc import Mapping
from typing import Any

from celery.canvas import Signature, chord, group

from harness.arguments import marks
from harness.brokers.arguments import CALLS
from harness.brokers.messages import TENANT
from harness.canvas.builtins import MAP, RESULTS, supports_chords

#: Maps each callback field of a message to the equivalent signature option.
_CALLBACK_OPTIONS = {"callbacks": "link", "chain": "chain", "chord": "chord"}
Payload = tuple[tuple[()], dict[str, Any], dict[str, Any]]


def spread(app: Any, headers: Mapping[str, Any], received: Any, queue: str) -> tuple[dict[str, Any], Payload] | None:
    """Convert a `celery.map` or `celery.starmap` message into a `harness.map` message.

    Its callback is a chord, or a group if no results are needed. Each item's ID derives from the message ID and the
    item's position. The chord's body inherits the message's ID and callbacks and returns the list of results.

    Returns:
        The new headers and payload, or None if the mapped task is not a job.
    """
    args, kwargs, embed = received
    mapped, items = _parameters(*args, **kwargs)
    task, embed = mapped["task"] if isinstance(mapped, Mapping) else mapped, embed or {}
    if not getattr(app.tasks.get(task), "is_job", task not in app.tasks):
        return None
    options: dict[str, Any] = {"app": app, "queue": queue}
    if TENANT in headers:
        options["headers"] = {TENANT: headers[TENANT]}
    call = CALLS[headers["task"]]
    if isinstance(mapped, Mapping):
        items = marks.mark(items, marks.parse((mapped.get("options") or {}).get(marks.MARKS)))
    calls = (marks.pack(tuple(call(item)), {}, options) for item in marks.split(items))
    jobs = [Signature(task, positional, immutable=True, **own) for positional, _, own in calls]
    callbacks = {option: embed[name] for name, option in _CALLBACK_OPTIONS.items() if embed.get(name)}
    if callbacks or (supports_chords(app.backend) and not headers.get("ignore_result")):
        place = {"task_id": headers["id"], "group_id": headers.get("group"), "group_index": headers.get("group_index")}
        place = {name: value for name, value in place.items() if value is not None}
        body = Signature(RESULTS, link_error=embed.get("errbacks") or [], **options, **place, **callbacks)
        step: Signature = chord(jobs, body, app=app, immutable=True)
    else:
        step = group(jobs, app=app)
    arguments = {"task": task, "items": items, "joined": bool(callbacks)}
    # Keep chain and chord so that they fail if this message dies. On success, the body sends them.
    payload = marks.pack((), arguments, {**embed, "callbacks": [step]})
    return {**headers, "task": MAP, "ignore_result": True}, payload


def _parameters(task: Any, it: Any) -> tuple[Any, list[Any]]:
    """Bind the arguments of Celery's map tasks, whether positional or keyword."""
    return task, list(it)

"""Derive the IDs of a canvas's later steps from an earlier job whose ID the sender has chosen.

That job is deduplicated, but its duplicate sends the next steps again. With derived IDs they are duplicates too.
"""

from collections.abc import Iterator, Sequence
from typing import Any
from uuid import UUID, uuid5

from celery import Celery
from celery.canvas import _chain, _chord, group, maybe_signature

from harness.arguments.message import digest
from harness.core.job_ids import normalize_id

_NAMESPACE = UUID("0b1f6f0e-6f55-5c8d-8a57-3f4f1f0c9d21")
#: The name and ID of each job that a step is known by. It is empty if the step runs again with every send.
Origin = tuple[str, ...]


class GeneratedId(str):
    """A task ID that was generated in this process, and not chosen by the sender. It serializes as a plain string."""

    sent = False

    def __deepcopy__(self, _: Any) -> GeneratedId:
        return self

    def __reduce__(self) -> Any:
        return str, (str(self),)


def has_later_steps_to_name(app: Celery, steps: Sequence[Any]) -> bool:
    """Return whether a step before the last has chosen IDs."""
    return any(_find_origin(app, step) for step in steps[:-1])


def name_later_steps(app: Celery, steps: Sequence[Any], *, is_last_named: bool) -> None:
    """Give an ID to each job that has none and follows a step with chosen IDs. Modifies `steps`.

    `is_last_named` says that the send has an ID for the last step.
    """
    origin: Origin = ()
    for position, step in enumerate(steps):
        if origin and not (is_last_named and position == len(steps) - 1):
            for index, task in enumerate(_list_tasks(step)):
                options = task.setdefault("options", {})
                if not normalize_id(options.get("task_id")) and (call := _describe_call(app, task)):
                    path = "\0".join((*origin, str(position), str(index), call))
                    options["task_id"] = GeneratedId(uuid5(_NAMESPACE, path))
        origin = _find_origin(app, step) or origin


def _describe_call(app: Celery, step: Any) -> str | None:
    """Return what a step adds to its derived ID, or None if it is a plain task, whose every run has its own result."""
    name: str = step["task"]
    if (task := app._tasks.get(name)) is None:  # it may be plain, so calls that differ must not share a result
        return name + digest(step.get("args") or (), step.get("kwargs") or {}).hex()
    return name if getattr(task, "is_job", False) else None


def copy_canvas(app: Celery, canvas: Any) -> Any:
    """Copy a canvas, or a list of steps, recursively. Celery's `clone` shares a group's members with the original."""
    if not isinstance(canvas, dict):
        return [copy_canvas(app, part) for part in canvas]
    copy = maybe_signature(canvas, app=app).clone()
    copy._app = app  # in a thread, a shared task's signature belongs to Celery's default app
    copy._type = None
    vars(copy).pop("app", None)
    if isinstance(copy, _chain | _chord | group):
        parts = {name: copy.kwargs.get(name) for name in ("tasks", "header", "body")}
        copy.kwargs = {**copy.kwargs, **{name: copy_canvas(app, part) for name, part in parts.items() if part}}
    return copy


def _find_origin(app: Celery, step: Any) -> Origin:
    if not isinstance(step, dict):  # a chord's header
        return _find_common_origin(app, step)
    parts = step.get("kwargs") or {}
    match step.get("subtask_type"):
        case "chain":
            return next(filter(None, (_find_origin(app, part) for part in reversed(parts["tasks"]))), ())
        case "chord":
            return _find_origin(app, parts.get("body") or ()) or _find_origin(app, parts["header"])
        case "group":
            return _find_origin(app, parts["tasks"])
    given = (step.get("options") or {}).get("task_id")
    is_job = getattr(app._tasks.get(step["task"]), "is_job", False)  # `app.tasks` would finalize the app
    job_id = normalize_id(given) if is_job and not isinstance(given, GeneratedId) else None
    return (step["task"], str(job_id)) if job_id else ()


def _find_common_origin(app: Celery, members: Any) -> Origin:
    """Return one digest for a group if every member has a chosen ID. A lazy group is read up to the first without."""
    names: list[str] = []
    for member in members:
        if not (origin := _find_origin(app, member)):
            return ()
        names += origin
    return (str(uuid5(_NAMESPACE, "\0".join(names))),) if names else ()


def _list_tasks(step: Any) -> Iterator[Any]:
    if not isinstance(step, dict):
        for member in step:
            yield from _list_tasks(member)
    elif step.get("subtask_type") in ("chain", "chord", "group"):
        for name in ("tasks", "header", "body"):
            yield from _list_tasks(step["kwargs"].get(name) or ())
    else:
        yield step

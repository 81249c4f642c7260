"""Keep what a retry would lose of its message: the tenant, and the reprs by which the sender hid arguments."""

from typing import Any

from celery import Celery
from celery.utils.saferepr import saferepr

from harness.arguments.message import jsonable
from harness.brokers.messages import TENANT
lazy from harness.arguments.redaction import mask_by_repr  # loads pydantic, which most retries do not need


def restore_headers(app: Celery, message: Any) -> None:
    """Add to the headers of an outgoing message, if it is the running task's retry.

    Celery builds new reprs. It copies the other headers from `request.headers`, which under Sentry holds only those
    that Sentry has seen.
    """
    headers = message.headers
    if not headers.get("retries") or not (task := app.current_worker_task):
        return
    request = task.request
    if (request.id, task.name) != (headers.get("id"), headers.get("task")):
        return
    if (tenant := request.get(TENANT)) is not None:
        headers.setdefault(TENANT, tenant)
    if reprs := find_hiding_reprs(app, request):
        for name, arguments in zip(("argsrepr", "kwargsrepr"), message.body, strict=False):
            if name in reprs and not _hides(app, name, headers.get(name), arguments):  # retry() can pass its own
                headers[name] = reprs[name]


def find_hiding_reprs(app: Celery, request: Any) -> dict[str, str]:
    """Return both reprs of a request if either hides a value, because a retry can move it to the other."""
    calls = {"argsrepr": tuple(request.args or ()), "kwargsrepr": request.kwargs}
    reprs = {name: shown for name in calls if isinstance(shown := request.get(name), str)}
    return reprs if any(_hides(app, name, shown, calls[name]) for name, shown in reprs.items()) else {}


def _hides(app: Celery, header: str, shown: object, arguments: Any) -> bool:
    max_length = getattr(app.amqp, f"{header}_maxsize")
    levels = app.conf.get("task_repr_maxlevels", 3)
    if shown == saferepr(arguments, max_length, levels):
        return False
    view = jsonable(arguments)
    return bool(mask_by_repr(view, shown, max_length, levels=levels) != view)

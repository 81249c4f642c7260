"""The limits page and its forms."""

from collections.abc import Mapping, Sequence

from harness.core.errors import Refused, UsageError
from harness.core.text import pluralize
from harness.ops.console.view import Rendering, View
from harness.ops.jobs.limits import build_allowance
from harness.ops.request import read_number

#: The keys shown for each limit.
KEYS = 50
#: The fields of the page's forms, besides the common ones.
FIELDS = {"key", "concurrency", "burst"}


def limits(view: View) -> Rendering:
    """List the limits, each with its overridden and busiest keys."""
    found = view.reader.limits.find(most=KEYS)
    waiting = sum(limit.waiting for limit in found)
    model = {
        "heading": f"{pluralize(waiting, 'job')} waiting for limits" if waiting else "Limits",
        "limits": found,
        "can_steer": view.may("steer") and any(limit.tasks for limit in found),
    }
    return Rendering("limits.html", model, "limits")


def _get_target(view: View, form: Mapping[str, str]) -> tuple[str, str | None]:
    name = form.get("name", "")
    key = form.get("key", "")
    limit = view.reader.limits.get_definitions().get(name)
    return name, key if key or (limit is not None and limit.key is not None and form.get("kind") == "keyed") else None


def _override(view: View, form: Mapping[str, str], ids: Sequence[int]) -> str:
    try:
        rate = form.get("rate", "").strip() or None
        concurrency, burst = (read_number(form.get(name), name) for name in ("concurrency", "burst"))
        numbers = build_allowance(concurrency, rate, burst)
        view.reader.limits.override(*_get_target(view, form), numbers, form.get("reason", ""))
    except UsageError as error:
        raise Refused(str(error)) from None  # keeps the form open with its input
    return "overridden"


def _reset(view: View, form: Mapping[str, str], ids: Sequence[int]) -> str:
    view.reader.limits.reset(*_get_target(view, form))
    return "reset"


HANDLERS = {"override": _override, "reset": _reset}

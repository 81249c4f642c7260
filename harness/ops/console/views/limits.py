"""The limits page."""

from harness.core.text import pluralize
from harness.ops.console.view import Rendering, View

#: The keys shown for each limit.
KEYS = 50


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

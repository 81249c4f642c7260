"""The public names of the events, the Prometheus metrics and the console.

The events need no extra. The other names are imported on first use, so that each needs only its own extra.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from harness.outcomes.outcome import (
    AlertSent,
    Discarded,
    Event,
    JobCompleted,
    JobDead,
    JobDeferred,
    JobDuplicate,
    JobEvent,
    JobExpired,
    JobStale,
    MessageDuplicate,
    MessageReceived,
    Pruned,
    Reclaimed,
    Relayed,
    Replayed,
    Swept,
)

_LAZY_EXPORTS = {
    "harness.ops.access.identity": ["Identity", "Permission"],
    "harness.ops.console.app": ["create_app"],
    "harness.ops.metrics.collector": ["AsgiApp", "ServiceMetrics", "wsgi_app"],
}

if TYPE_CHECKING:
    from harness.ops.access.identity import Identity, Permission
    from harness.ops.console.app import create_app
    from harness.ops.metrics.collector import AsgiApp, ServiceMetrics, wsgi_app
else:

    def __getattr__(name: str) -> object:
        for module, names in _LAZY_EXPORTS.items():
            if name in names:
                return getattr(import_module(module), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "AlertSent",
    "AsgiApp",
    "Discarded",
    "Event",
    "Identity",
    "JobCompleted",
    "JobDead",
    "JobDeferred",
    "JobDuplicate",
    "JobEvent",
    "JobExpired",
    "JobStale",
    "MessageDuplicate",
    "MessageReceived",
    "Permission",
    "Pruned",
    "Reclaimed",
    "Relayed",
    "Replayed",
    "ServiceMetrics",
    "Swept",
    "create_app",
    "wsgi_app",
]

"""The public names of the events, the Prometheus metrics and the console.

The events need no extra. The other names are imported on first use, so that each needs only its own extra.
"""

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
lazy from harness.ops.access.identity import Identity, Permission
lazy from harness.ops.console.app import create_app
lazy from harness.ops.metrics.collector import AsgiApp, ServiceMetrics, wsgi_app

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

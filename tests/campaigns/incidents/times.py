"""The factor by which the campaign shortens every interval and threshold of the alerts."""

import os
import sys
from importlib import import_module

SCALE = float(os.environ.get("INCIDENTS_SCALE", "5"))
#: Seconds until a missing process, a missed entry or a lasting symptom is reported.
MARGIN = 120 / SCALE
#: `harness_alert_unattended`. It stays above the time after which an entry is overdue, as its default does.
UNATTENDED = 240 / SCALE
_CONSTANTS = {
    "harness.store.state": ("ALIVE",),
    "harness.store.monitoring.heartbeats": ("EVERY",),
    "harness.worker.reporting.activity": ("REPORT_EVERY", "STALLED_AFTER"),
    "harness.ops.beat": ("STALLED_AFTER",),
    "harness.ops.alerts.alerter": ("EVALUATE_EVERY", "STUCK_AFTER"),
    "harness.ops.alerts.hung": ("MIN_IDLE",),
    "harness.ops.alerts.missed": ("MIN_DELAY", "MIN_MARGIN"),
    "harness.ops.alerts.notifications": ("SETTLE",),
    "harness.ops.alerts.queries": ("MAX_GAP",),
    "harness.ops.alerts.processes": ("LATE_AFTER", "SILENT_AFTER"),
    "harness.ops.alerts.stand_in": ("EVERY",),
}


def shorten_constants() -> None:
    """Divide the times that have no setting by `SCALE`, also in the modules that have imported them."""
    originals = [(name, getattr(import_module(module), name)) for module, names in _CONSTANTS.items() for name in names]
    for module in [module for name, module in sys.modules.items() if name.startswith("harness.")]:
        for name, value in originals:
            if vars(module).get(name) is value:
                setattr(module, name, value / SCALE)

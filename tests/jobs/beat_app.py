"""The standard test app with a schedule, and a clock that starts at BEAT_CLOCK."""

import os
import time
from datetime import UTC, datetime

from celery.beat import BeatLazyFunc
from celery.schedules import crontab

from tests.rigs.apps.standard import app, harness

__all__ = ["harness"]

STARTED = datetime.now(UTC)
SHOWN = datetime.fromisoformat(os.environ["BEAT_CLOCK"])


def now() -> datetime:
    return SHOWN + (datetime.now(UTC) - STARTED)


app.now = now
app.conf.beat_schedule = {
    "minute": {"task": "credit", "schedule": crontab(), "kwargs": {"points": BeatLazyFunc(time.monotonic_ns)}},
    "relative": {"task": "credit", "schedule": 1.5, "relative": True},
}

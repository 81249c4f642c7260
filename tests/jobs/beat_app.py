"""The app of the process tests with a schedule, and a clock that shows BEAT_CLOCK when beat starts."""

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

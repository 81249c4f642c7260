"""Skew the clock that a worker's Python code sees."""

from __future__ import annotations

import datetime as module
import sys
import time


def skew_clock(seconds: float) -> None:
    """Shift the clock of the modules already imported, in this process and its forks."""
    right, usual = time.time, module.datetime

    class SkewedDatetime(usual):
        @classmethod
        def now(cls, tz: module.tzinfo | None = None) -> module.datetime:
            return usual.fromtimestamp(right() + seconds, tz)

        @classmethod
        def utcnow(cls) -> module.datetime:
            return usual.fromtimestamp(right() + seconds, module.UTC).replace(tzinfo=None)

    for name, loaded in list(sys.modules.items()):
        if name.startswith(("harness.", "celery.")) and getattr(loaded, "datetime", None) is usual:
            loaded.datetime = SkewedDatetime  # type: ignore[attr-defined]

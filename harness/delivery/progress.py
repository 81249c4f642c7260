"""`job.progress()`: store a running job's progress on a second connection, and notice its cancellation."""

import logging
import math
import threading
import time
from collections.abc import Generator
from decimal import Decimal
from numbers import Real
from typing import Any

from harness.core.errors import Cancelled, UsageError
from harness.core.failure import Kind, classify
from harness.core.status import Progress
from harness.core.text import bounded, safe_repr, safe_str
from harness.db.database import Database, call_reconnecting
from harness.db.direct import DirectSql
from harness.db.transaction import suspended
from harness.store.fence import Key
from harness.store.status import Statuses, StopRequest

log = logging.getLogger("harness")

#: The average seconds between a job's writes, and how many may come sooner. A loop can report every item.
INTERVAL, BURST = 0.25, 10
#: Seconds without a write after one has failed, so that an outage does not slow the handler down.
PAUSE_AFTER_ERROR = 5.0
_MAX_MESSAGE_BYTES = 1000

#: The running jobs of this process that have `status=True`. Any thread of a handler can find its job here.
REPORTERS: dict[Key, "Reporter"] = {}


class Reporter:
    """The progress of one run. Without the number of a `run`, it only checks for a cancellation."""

    def __init__(self, database: Database, statuses: Statuses, key: Key, run: int | None = None) -> None:
        self.database, self.statuses, self.key, self.run = database, statuses, key, run
        self._lock = threading.RLock()
        self._pending: Progress | None = None
        self._request: StopRequest | None = None
        self._timer: threading.Timer | None = None
        #: When the next write would be due at the average rate.
        self._due = 0.0

    def report(self, progress: Progress) -> None:
        """Store `progress` now or shortly. Raises Cancelled if the job has been asked to stop."""
        with self._lock:
            self._pending = progress
            wait = self._due - BURST * INTERVAL - time.monotonic()
            if wait <= 0 or self.database.test_connection is not None:
                self._write()
            elif self._timer is None and self.run is not None:  # the handler may not call again for a long time
                self._timer = threading.Timer(wait, self.flush)
                self._timer.daemon = True
                self._timer.start()
        if self._request is not None:
            raise Cancelled(self._request.message)

    def flush(self) -> None:
        """Store the report that is being held back, if any."""
        with self._lock:
            if self._pending is not None:
                self._write()

    def _write(self) -> None:
        progress, self._pending = self._pending, None
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._due = None, max(self._due, time.monotonic()) + INTERVAL
        try:
            self._request = call_reconnecting(lambda: self._exchange(progress)) or self._request
        except Exception as error:
            if classify(error).kind is Kind.timed_out:  # a soft time limit is meant for the handler
                raise
            self._due = time.monotonic() + BURST * INTERVAL + PAUSE_AFTER_ERROR
            log.warning("Could not store the progress of job %s: %s", self.key.job_id, type(error).__name__)

    def _exchange(self, progress: Progress | None) -> StopRequest | None:
        with suspended(), self.database.begin("progress", self.key.job_id) as session:
            sql, statuses = DirectSql.of(session), self.statuses
            if self.run is not None and progress is not None:
                return statuses.report(sql, self.key, self.run, progress)
            return statuses.get_request(sql, self.key) if statuses.is_available(sql, per_job=True) else None


class Reported:
    """The value of `job.progress()`. Awaiting it does nothing, so an async handler may do so."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


def build_progress(done: Any, total: Any, message: Any) -> Progress:
    """Validate the arguments of `job.progress()`. `message` may be any object, such as a lazy translation.

    Raises UsageError.
    """
    if not (_is_amount(done) and (total is None or _is_amount(total))):
        raise UsageError(
            "job.progress(done, total) takes a finite number of at least 0, and another or None. Got "
            f"{safe_repr((done, total))}."
        )
    text = "" if message is None else bounded(safe_str(message), _MAX_MESSAGE_BYTES)
    return Progress(float(done), None if total is None else float(total), text)


def _is_amount(value: Any) -> bool:
    try:
        return isinstance(value, int | float | Decimal | Real) and 0 <= float(value) < math.inf
    except (OverflowError, ValueError):
        return False

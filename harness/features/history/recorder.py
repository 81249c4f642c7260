"""Buffer a worker's finished runs, and write them from a thread of its main process."""

import logging
import threading
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from typing import Any

from celery.concurrency.prefork import TaskPool as PreforkPool

from harness.core.text import masked, with_app
from harness.core.tracers import untraced
from harness.db.database import call_reconnecting
from harness.db.native_threads import NativeLock, call_blocking
from harness.features.history.batches import PackedRuns, pack
from harness.features.history.describe import MAX_ARGUMENT_LENGTH, MAX_ARGUMENTS, Describer
from harness.features.history.queries import RunBatches
from harness.features.history.values import StoredRun
from harness.runtime import Runtime
from harness.worker.bootsteps import OuterStep
from harness.worker.extensions import get_extensions
from harness.worker.reporting.runs import FinishedRun, notify

log = logging.getLogger("harness")

#: Seconds between writes.
FLUSH_INTERVAL = 5.0
#: The runs that are described in a row, while the processor's caches hold that code, and the bytes of the largest
#: message that is kept until then.
DESCRIBE_TOGETHER = 32
MAX_WAITING_BYTES = 4096
#: Estimated bytes of runs at which the thread is woken early, and beyond which they are dropped while it is stuck.
WAKE_BYTES = 512 * 1024
MAX_UNPACKED_BYTES = 32 * 1024 * 1024
#: Estimated bytes of the batches that wait for PostgreSQL. That is about 100,000 typical runs.
MAX_PACKED_BYTES = 16 * 1024 * 1024
#: Batches per transaction, and the seconds that one may take.
WRITE_BATCHES = 20
WRITE_TIMEOUT = 5.0
#: Seconds for which a stopping worker waits for its last write.
SHUTDOWN_TIMEOUT = 5.0


class HistoryRecorder:
    """A run listener that never waits for PostgreSQL. When its buffer is full, it drops runs and counts them."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._describer = Describer(harness)
        #: Whether tasks run in this process, where they can add any amount of data to the arguments of their requests.
        self.shares_arguments = True
        self._waiting: deque[FinishedRun] = deque()
        #: Guards the three attributes below it, which listeners change.
        self._lock = NativeLock()
        self._runs: list[StoredRun] = []
        self._runs_bytes = 0
        self._dropped = 0
        self._batches: deque[PackedRuns] = deque()
        self._batches_bytes = 0
        self._wake = threading.Event()
        self._thread: threading.Thread | None = None
        self._is_closing = False
        self._is_failing = False

    def __call__(self, finished: FinishedRun) -> None:
        self._waiting.append(finished)
        if not self._is_small(finished) or len(self._waiting) >= DESCRIBE_TOGETHER:
            self._describe_waiting()

    def _is_small(self, finished: FinishedRun) -> bool:
        """Return whether a run is known to hold little memory. Other serializers may decompress or fetch data."""
        message = finished.request.message
        if self.shares_arguments or finished.error is not None or message.content_type != "application/json":
            return False
        return len(message.body or "") <= MAX_WAITING_BYTES

    def _describe_waiting(self) -> None:
        with suppress(IndexError):  # another thread has taken the rest
            for _ in range(len(self._waiting)):
                notify([self._describe], self._waiting.popleft())

    def _describe(self, finished: FinishedRun) -> None:
        try:
            run = self._describer.describe(finished)
        except Exception:
            self._drop(1)
            raise
        self.add(run, len(finished.request.message.body or ""))

    def add(self, run: StoredRun, body_size: int = 0) -> None:
        """Buffer a run whose message had `body_size` bytes."""
        size = 1000 + min(body_size, MAX_ARGUMENTS * MAX_ARGUMENT_LENGTH)
        with self._lock:
            if self._runs_bytes >= MAX_UNPACKED_BYTES:
                self._dropped += 1
                return
            self._runs.append(run)
            self._runs_bytes += size
            is_full = self._runs_bytes >= WAKE_BYTES
        if is_full and not self._wake.is_set():
            self._wake.set()

    def start(self) -> None:
        """Start the thread."""
        self._is_closing = False
        self._thread = threading.Thread(target=self._run, name="harness-history", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Make a last attempt to write, and log how many runs are lost."""
        thread = self._thread
        if thread is None:
            return
        self._thread = None
        self._is_closing = True
        self._wake.set()
        thread.join(SHUTDOWN_TIMEOUT)
        waiting = sum(batch.count + batch.dropped for batch in self._batches.copy())
        if lost := waiting + len(self._waiting) + len(self._runs) + self._dropped:
            log.warning("The worker stops without having recorded %d runs in the history.", lost)

    def flush(self) -> None:
        """Write everything that is buffered, or keep it for the next call. Only one thread may call this."""
        try:
            self._pack()
            while self._batches:
                self._write(list(islice(self._batches, WRITE_BATCHES)))
        except Exception as error:
            if not self._is_failing:
                reason = masked(with_app(str(getattr(error, "orig", error)).partition("\n")[0]))
                log.warning("The history cannot be written (%s). Tasks keep running, and runs are buffered.", reason)
            self._is_failing = True

    @untraced()
    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._wake.wait(FLUSH_INTERVAL)
            self._wake.clear()
            is_last = self._is_closing
            call_blocking(self.flush)

    def _pack(self) -> None:
        self._describe_waiting()
        with self._lock:
            runs = self._runs
            self._runs = []
            self._runs_bytes = 0
        for batch in pack(runs):
            if self._batches_bytes >= MAX_PACKED_BYTES:
                self._drop(batch.count)
            else:
                self._batches.append(batch)
                self._batches_bytes += batch.size

    def _drop(self, count: int) -> None:
        with self._lock:
            self._dropped += count

    def _write(self, batches: list[PackedRuns]) -> None:
        """Write the oldest batches. If runs were dropped, an empty batch records their number."""
        harness = self.harness

        def write() -> None:
            with harness.shared.acquire() as database, database.begin("history") as session:
                harness.store.get(RunBatches).add(session, harness.settings.service, batches)

        call_reconnecting(write, WRITE_TIMEOUT)
        for _ in batches:
            self._batches_bytes -= self._batches.popleft().size
        if self._is_failing:
            self._is_failing = False
            log.warning("The history is being written again.")
        with self._lock:
            dropped = self._dropped
            self._dropped = 0
        if dropped:
            log.warning("%d runs were not recorded in the history.", dropped)
            marker = PackedRuns.of([], datetime.now(UTC), ())
            marker.dropped = dropped
            self._batches.append(marker)
            self._batches_bytes += marker.size


class HistoryStep(OuterStep):
    """Start the recorder after the pool has forked, and close it after the pool's last task."""

    def create(self, worker: Any) -> None:
        listeners = get_extensions(Runtime.of(worker.app)).run_listeners
        self._recorders = [each for each in listeners if isinstance(each, HistoryRecorder)]

    def start_threads(self, worker: Any) -> None:
        for recorder in self._recorders:
            recorder.shares_arguments = not isinstance(worker.pool, PreforkPool)
            recorder.start()

    def stop(self, worker: Any) -> None:
        for recorder in self._recorders:
            recorder.close()

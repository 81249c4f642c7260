"""Worker metrics for `harness_metrics_port`, aggregated and served in the main process.

Job outcomes come from pool replies (`WorkerCounts.job`), other events from `EventCounter`. Those travel through a
non-blocking pipe; anything that does not fit is sent later.
"""

import json
import os
import threading
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from harness.db.native_threads import NativeLock
from harness.outcomes import outcome
from harness.outcomes.outcome import Event
from harness.worker.reporting.runs import FinishedRun

#: Upper bounds of the histogram buckets in seconds, without the final +Inf.
BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 3600.0)
#: Maximum size of an atomic pipe write.
MAX_LINE_BYTES = 4096
#: Maximum job ID length in an exemplar. OpenMetrics allows 128 characters for name and value.
MAX_ID_LENGTH = 100

JOBS = "harness_jobs_total"
RUNS = "harness_runs_total"
RUN_WAIT = "harness_run_wait_seconds"
RUN_DURATION = "harness_run_duration_seconds"
RETRIES = "harness_job_retries_total"
DEATHS = "harness_job_deaths_total"
REDELIVERED = "harness_jobs_redelivered_total"
HELD = "harness_jobs_held_total"
HANDLER = "harness_job_handler_seconds"
FENCE = "harness_job_fence_seconds"
COMMIT = "harness_job_commit_seconds"
DELAY = "harness_job_delay_seconds"
RELAY_DELAY = "harness_relay_delay_seconds"
SOURCE_DELAY = "harness_received_delay_seconds"
RELAYED = "harness_relayed_jobs_total"
RECEIVED = "harness_received_messages_total"
REPLAYED = "harness_replayed_dead_letters_total"
DISCARDED = "harness_discarded_dead_letters_total"
PRUNED = "harness_pruned_rows_total"
POOL = "harness_pool_processes"
RECLAIMED = "harness_reclaimed_entries_total"
GATES = "harness_replay_gates_total"
ALERTS = "harness_alert_messages_total"
#: The histograms of a job: its delay, then its `Times`.
JOB_HISTOGRAMS = (DELAY, FENCE, HANDLER, COMMIT)
#: Outcomes of calling `can_replay`.
REPLAY_RESULTS = ("replayed", "not_yet", "surfaced", "failed")

#: Outcomes for stream entries. See `Reclaimed`.
RECLAIM_STATES = ("reclaimed", "reprocessed_ok", "reprocessed_fail", "dead_lettered")

#: The label for consumers that are not jobs of this app.
OTHERS = "others"
#: A metric's name and the values of its labels.
Key = tuple[str, ...]


@dataclass(slots=True)
class Histogram:
    """Bucket counts and their sum. `exemplars` maps a bucket to a job ID, value and time."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BUCKETS) + 1))
    total: float = 0.0
    exemplars: dict[int, tuple[str, float, float]] = field(default_factory=dict)

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(BUCKETS, seconds)] += 1
        self.total += seconds

    def merge(self, other: Histogram) -> None:
        self.counts = [one + two for one, two in zip(self.counts, other.counts, strict=True)]
        self.total += other.total
        self.exemplars |= other.exemplars


class Counts:
    """Metric values and histograms by key."""

    def __init__(self) -> None:
        self.numbers: dict[Key, float] = {}
        self.histograms: dict[Key, Histogram] = {}

    def add(self, key: Key, amount: float = 1) -> None:
        self.numbers[key] = self.numbers.get(key, 0) + amount

    def observe(self, key: Key, seconds: float) -> None:
        found = self.histograms.get(key)
        if found is None:
            found = self.histograms[key] = Histogram()
        found.add(max(0.0, seconds))

    def send(self, pipe: Pipe) -> None:
        """Write and forget the values, until the pipe is full."""
        for key in [*self.numbers, *self.histograms]:
            if not pipe.write(self._line(key)):
                return
            self.numbers.pop(key, None)
            self.histograms.pop(key, None)

    def read(self, pipe: Pipe) -> None:
        """Add the values that other processes have sent."""
        for key, value in pipe.read():
            if isinstance(value, list):
                counts, total, exemplars = value
                new = Histogram(counts, total, {int(bucket): tuple(one) for bucket, one in exemplars.items()})
                self.histograms.setdefault(tuple(key), Histogram()).merge(new)
            else:
                self.add(tuple(key), value)

    def _line(self, key: Key) -> bytes:
        if (found := self.histograms.get(key)) is None:
            return json.dumps([key, self.numbers[key]]).encode()
        line = json.dumps([key, [found.counts, found.total, found.exemplars]]).encode()
        return line if len(line) < MAX_LINE_BYTES else json.dumps([key, [found.counts, found.total, {}]]).encode()


class Pipe:
    """A non-blocking pipe of JSON lines between processes. `ends` are the descriptors of an inherited one."""

    def __init__(self, ends: tuple[int, int] | None = None) -> None:
        self.reader, self.writer = ends or os.pipe()
        if ends is None:
            os.set_blocking(self.reader, False)
            os.set_blocking(self.writer, False)

    def write(self, line: bytes) -> bool:
        """Write a line atomically, or return False if the pipe is full. Oversized lines are dropped."""
        if len(line) >= MAX_LINE_BYTES:
            return True
        try:
            os.write(self.writer, line + b"\n")
        except BlockingIOError:
            return False
        return True

    def read(self) -> Iterator[Any]:
        """Yield all available lines."""
        rest = b""
        with open(self.reader, "rb", buffering=0, closefd=False) as stream:  # eventlet's os.read would wait
            while read := stream.read(1 << 16):
                *lines, rest = (rest + read).split(b"\n")
                yield from map(json.loads, lines)

    def close(self) -> None:
        os.close(self.reader)
        os.close(self.writer)


class WorkerCounts(Counts):
    """The totals of a worker, in its main process."""

    def __init__(self, service: str) -> None:
        super().__init__()
        self.service = service
        self.inward = Pipe()
        #: The monotonic time of the event loop's last tick, or None while the loop may block.
        self.last_tick: float | None = None
        #: Histograms per consumer, in `JOB_HISTOGRAMS` order.
        self._histograms: dict[str, list[Histogram]] = {}
        # The threads pool replies concurrently, and a native thread serves the metrics.
        self._lock = NativeLock()

    def job(
        self,
        consumer: str,
        job_id: str,
        outcome: str,
        cause: str = "",
        times: tuple[float, ...] | None = None,
        delay: float | None = None,
        *,
        redelivered: bool = False,
        held: bool = False,
    ) -> None:
        """Count a finished delivery. `cause` is the reason for a retry or dead letter."""
        with self._lock:
            self.add((JOBS, self.service, consumer, outcome))
            if cause:
                self.add((RETRIES if outcome == "deferred" else DEATHS, self.service, consumer, cause))
            if redelivered:
                self.add((REDELIVERED, self.service, consumer))
            if held:
                self.add((HELD, self.service, consumer))
            if times is None and delay is None:
                return
            histograms = self._histograms.get(consumer) or self._make_histograms(consumer)
            at = time.time()
            has_exemplar = len(job_id) <= MAX_ID_LENGTH
            for histogram, seconds in zip(histograms, (delay, *(times or ())), strict=False):
                if seconds is not None:  # inlined `Histogram.add`, because the call would double the cost
                    bucket = bisect_left(BUCKETS, seconds)
                    histogram.counts[bucket] += 1
                    histogram.total += seconds
                    if has_exemplar:
                        histogram.exemplars[bucket] = (job_id, seconds, at)

    def run(self, run: FinishedRun) -> None:
        """Count a finished run of a job or tracked task."""
        with self._lock:
            self.add((RUNS, self.service, run.task, run.outcome))
            for name, seconds in ((RUN_WAIT, run.wait), (RUN_DURATION, run.duration)):
                if seconds is not None:
                    self.observe((name, self.service, run.task), seconds)

    def _make_histograms(self, consumer: str) -> list[Histogram]:
        keys = [(name, self.service, consumer) for name in JOB_HISTOGRAMS]
        made = self._histograms[consumer] = [self.histograms.setdefault(key, Histogram()) for key in keys]
        return made

    def publish(self, busy: int, size: int, *, blocks_event_loop: bool = False) -> None:
        """Merge the other processes' counts and record the use of the pool.

        The event loop calls this every two seconds, which doubles as its liveness signal. A solo worker
        (`blocks_event_loop`) may block the loop.
        """
        with self._lock:
            self.read(self.inward)
            self.numbers[POOL, self.service, "busy"] = busy
            self.numbers[POOL, self.service, "idle"] = max(0, size - busy)
        self.last_tick = None if blocks_event_loop else time.monotonic()

    def connects(self) -> None:
        """Suspend the liveness check while the worker connects to the broker."""
        self.last_tick = None

    def snapshot(self) -> Counts:
        """Return a copy of the totals, so that the event loop does not wait while a scrape formats them."""
        copy = Counts()
        with self._lock:
            self.read(self.inward)
            copy.numbers = self.numbers.copy()
            copy.histograms = {
                key: Histogram(each.counts.copy(), each.total, each.exemplars.copy())
                for key, each in self.histograms.items()
            }
        return copy


class EventCounter:
    """Count events and send the deltas to the worker's main process. Overflow is sent with the next event."""

    def __init__(self, pipe: Pipe) -> None:
        self.pipe = pipe
        self.counts = Counts()
        # The watch process emits events from one thread per alert channel.
        self._lock = threading.Lock()

    def __call__(self, event: Event) -> None:
        with self._lock:
            for key, amount in _counted(event):
                self.counts.add(key, amount)
            if isinstance(event, outcome.MessageReceived) and event.age is not None:
                self.counts.observe((SOURCE_DELAY, event.service, event.source), event.age)
            if isinstance(event, outcome.Relayed):
                for seconds in event.delays:
                    self.counts.observe((RELAY_DELAY, event.service), seconds)
            self.counts.send(self.pipe)


def _counted(event: Event) -> Iterable[tuple[Key, float]]:
    match event:
        case outcome.Relayed(count, service):
            yield (RELAYED, service), count
        case outcome.MessageReceived():
            yield (RECEIVED, event.service, event.source, "new"), 1
        case outcome.MessageDuplicate():
            yield (RECEIVED, event.service, event.source, "duplicate"), 1
        case outcome.Reclaimed():
            for what in RECLAIM_STATES:
                yield (RECLAIMED, event.service, event.source, what), getattr(event, what)
        case outcome.Replayed():
            yield (REPLAYED, event.service), 1
        case outcome.Discarded():
            yield (DISCARDED, event.service), 1
        case outcome.Swept():
            yield from (((GATES, event.service, answer), getattr(event, answer)) for answer in REPLAY_RESULTS)
        case outcome.AlertSent(channel, failed, service):
            yield (ALERTS, service, channel, "failed" if failed else "sent"), 1
        case outcome.Pruned(table, count, service):
            yield (PRUNED, service, table), count

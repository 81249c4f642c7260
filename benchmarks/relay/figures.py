"""Run all measurements on one broker and format the results."""

from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

from benchmarks.page import Figure
from benchmarks.relay import measure
from benchmarks.relay.measure import Backlog, Latency, StartLatency
from benchmarks.relay.stage import Stage
from benchmarks.report import BROKERS

#: The offered load in jobs per second, and the jobs per transaction.
OFFERED, EACH = 500, 10
#: Rounds of the throughput measurement.
ROUNDS = 3
#: Seconds between two jobs of an idle relay.
IDLE = 0.05
#: The fraction of a worker's capacity that keeps it busy without building a backlog.
SUSTAINED = 0.6


@dataclass(frozen=True)
class Sizes:
    """The rows per throughput round, the rows in the large backlog, and the jobs per latency measurement."""

    rows: int
    waiting: int
    singles: int


@dataclass(frozen=True)
class Figures:
    """One broker's results. Each pair is (with NOTIFY, polling only).

    `rates` are rows per second. `worker` and `keyed` (by number of ordering keys) are jobs per second.
    """

    broker: str
    sizes: Sizes
    rates: tuple[float, ...]
    published: tuple[Latency, Latency]
    published_busy: tuple[Latency, Latency]
    begun: tuple[StartLatency, StartLatency]
    worker: float
    begun_busy: tuple[StartLatency, StartLatency]
    begun_burst: tuple[StartLatency, StartLatency]
    keyed: dict[int, tuple[float, float]]
    backlog: Backlog

    @property
    def rows_per_second(self) -> float:
        """The median of the rounds."""
        return median(self.rates)

    @property
    def last_line(self) -> tuple[float, float, float]:
        """The idle p50 and p99 from commit to handler with NOTIFY, in milliseconds, and the rows per second."""
        times = self.begun[0].times
        return times.p50, times.p99, self.rows_per_second

    def summarize(self) -> list[Figure]:
        """Return the figures that RESULTS.md shows."""
        notified, polled = self.begun
        burst = self.begun_burst[0]
        rows = {
            "Rows published per second": f"{self.rows_per_second:.0f}",
            "Commit to start on an idle worker, p50 / p99 ms": str(notified.times),
            "The same without NOTIFY": str(polled.times),
            "Commit to start in a burst, p50 / p99 ms": f"{burst.times} at {burst.offered:.0f} jobs a second",
            "Jobs per second of one ordering key, with / without NOTIFY": "{:.0f} / {:.0f}".format(*self.keyed[1]),
        }
        return [Figure("Measure", row, BROKERS[self.broker], value) for row, value in rows.items()]

    def page(self) -> str:
        """Render all of this broker's results as Markdown."""
        busy, burst = self.begun_busy, self.begun_burst
        seconds = max(self.sizes.singles, 20) // 2 * EACH / OFFERED
        keyed = "\n".join(
            f"| {max(self.sizes.singles, 20)} jobs, {keys} key{'s' if keys > 1 else ''} | {on:.0f} | {off:.0f} |"
            for keys, (on, off) in self.keyed.items()
        )
        return f"""\
## {self.broker}

One relay sends a backlog of {self.sizes.rows} rows at **{self.rows_per_second:.0f} rows per second**, all confirmed: \
the median of {len(self.rates)} rounds
({", ".join(f"{rate:.0f}" for rate in self.rates)}).

| p50 / p99, ms | with NOTIFY | polling only |
| --- | --- | --- |
{_line("commit to published, idle", *self.published)}
{_line(f"commit to published, {OFFERED} jobs a second", *self.published_busy)}
{_line("commit to start of work, idle", *(one.times for one in self.begun))}
{_line(f"commit to start of work, {busy[0].offered:.0f} jobs a second", *(one.times for one in busy))}
{_line(f"commit to start of work, a burst of {burst[0].offered:.0f} a second", *(one.times for one in burst))}

The worker has two processes and shares the machine with the servers. It drains a backlog at {self.worker:.0f} jobs \
a second.
Offered {busy[0].offered:.0f} a second, it starts {busy[0].kept:.0f}. In the {seconds:.1f} s burst it starts \
{burst[0].kept:.0f} a second.
If it starts fewer jobs than are sent, the latency includes a growing queue.

| jobs per second, in order | with NOTIFY | polling only |
| --- | --- | --- |
{keyed}

With {self.backlog.rows} rows waiting a relay sends {self.backlog.per_second:.0f} rows per second and takes \
{self.backlog.mebibytes:.0f} MiB of memory; an idle one {self.backlog.idle_mebibytes:.0f} MiB.
"""


def figures(stage: Stage, broker: str, sizes: Sizes, progress: Callable[[str], None]) -> Figures:
    """Run each measurement in turn, announcing it through `progress`."""

    def both[T](what: str, run: Callable[[bool], T]) -> tuple[T, T]:
        progress(f"{broker}: {what}, with NOTIFY and polling only")
        return run(True), run(False)

    def published(each: int, interval: float) -> Callable[[bool], Latency]:
        return lambda on: measure.published(stage, sizes.singles, each, interval, on)

    def begun(batches: int, each: int, interval: float) -> Callable[[bool], StartLatency]:
        return lambda on: measure.begun(stage, batches, each, interval, on)

    def keyed(keys: int) -> Callable[[bool], float]:
        return lambda on: measure.keyed(stage, jobs, keys, on)

    jobs = max(sizes.singles, 20)
    progress(f"{broker}: a backlog of {sizes.rows} rows, and the worker's capacity")
    rates = tuple(measure.rows_per_second(stage, sizes.rows) for _ in range(ROUNDS))
    worker = measure.capacity(stage, jobs * 5)
    return Figures(
        broker,
        sizes,
        rates=rates,
        published=both("commit to published", published(1, IDLE)),
        published_busy=both(f"commit to published, {OFFERED}/s", published(EACH, EACH / OFFERED)),
        begun=both("commit to start of work", begun(sizes.singles, 1, IDLE)),
        worker=worker,
        begun_busy=both("commit to start of work, busy", begun(jobs * 2, 1, 1 / (SUSTAINED * worker))),
        begun_burst=both(f"commit to start of work, {OFFERED}/s", begun(jobs // 2, EACH, EACH / OFFERED)),
        keyed={keys: both(f"{jobs} jobs over {keys} keys", keyed(keys)) for keys in (1, 100)},
        backlog=measure.backlog(stage, sizes.waiting, seconds=10.0),
    )


def _line(what: str, on: Latency, off: Latency) -> str:
    return f"| {what} | {on} | {off} |"

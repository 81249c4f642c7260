"""The contenders: each has a producer and a worker, and is timed by PostgreSQL's commit timestamps."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery import chain
from sqlalchemy.orm import Session

from benchmarks.apps import install
from benchmarks.apps.common import CREDITS, create_app
from benchmarks.apps.ledger import new_engine
from benchmarks.processes import Spec, Worker, family, used
from benchmarks.servers import Stage
from benchmarks.stats import quantile
from harness.dev.process import format_log_tail
from harness.runtime import Runtime

#: The prefetch multipliers that a plain Celery baseline is tried with.
PREFETCHES = (1, 4, 64)
#: Kinds whose producer uses another kind's tasks. The messages are the same.
PRODUCERS = {"batches": "unfenced", "django_task": "unfenced", "django_job": "harness"}
#: At the start and the end of a backlog not all processes are at work: that much of it, at each end, does not count.
EDGE = 0.05
TIMEOUT = 120.0
#: How often a worker is told the same, if it doesn't answer.
ASKED = 12
#: Threads that send a backlog.
SENDERS = 8


@dataclass(frozen=True)
class Sample:
    """One backlog worked off: jobs per second, bytes of WAL and seconds of processor time per job.

    `whole`: of all processes, also the broker's and those of PostgreSQL that are nobody's sessions.
    """

    rate: float
    wal: float
    whole: float
    parent: float
    children: float
    server: float

    @property
    def processor(self) -> float:
        return self.parent + self.children + self.server


class Contender(ABC):
    """Somebody who works off backlogs of the same job: one row of the ledger each."""

    def __init__(self, name: str, stage: Stage) -> None:
        self.name, self.stage, self.sql, self.log = name, stage, stage.sql, stage.folder / f"{name}.log"

    @abstractmethod
    def send(self, jobs: int) -> None:
        """Queue so many jobs, while nobody takes them."""

    @abstractmethod
    def consume(self, on: bool) -> None:
        """Let the work begin, or stop it when all is done."""

    @abstractmethod
    def pids(self) -> list[int]:
        """The processes that were started for it. What these have started counts, too."""

    def usage(self) -> tuple[float, float, float]:
        """Seconds of processor time until now: of the worker's parent, its children, its sessions at the server."""
        return (0.0, 0.0, 0.0)

    def usage_of_all(self) -> float:
        """The same of all processes that a job needs: workers, PostgreSQL, broker."""
        return used(family([*self.pids(), self.stage.postgres.pid, self.stage.broker.pid]))

    def work_off(self, jobs: int) -> Sample:
        """Queue `jobs` messages while nobody takes them, then let the worker have them."""
        self.sql.rows("TRUNCATE bench.ledger")
        self.send(jobs)
        before, whole = self.usage(), self.usage_of_all()
        lsn = self.sql.value("SELECT pg_current_wal_insert_lsn()")
        self.consume(True)
        self.await_effects(jobs)
        wal = self.sql.value("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", lsn)
        spent = [(after - was) / jobs for was, after in zip(before, self.usage(), strict=True)]
        whole = (self.usage_of_all() - whole) / jobs
        self.consume(False)
        moments = sorted(row[0] for row in self.commits())
        first, last = int(jobs * EDGE), int(jobs * (1 - EDGE)) - 1
        # Where a quick run has too few jobs for a second commit, the rate means nothing.
        rate = (last - first) / max(moments[last] - moments[first], 1e-3)
        return Sample(rate, float(wal) / jobs, whole, *spent)

    def commits(self) -> list[tuple[float, float]]:
        """When each job was committed, by the server's clock, and when it was sent; seconds since the epoch."""
        return self.sql.rows(
            "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8, sent FROM bench.ledger"
        )

    def await_effects(self, jobs: int) -> None:
        deadline = time.monotonic() + TIMEOUT
        while (done := self.sql.value("SELECT count(*) FROM bench.ledger")) < jobs:
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self.name}: {done} of {jobs} jobs after {TIMEOUT:g} s{format_log_tail(self.log)}")
            time.sleep(0.05)


class Variant(Contender):
    """A Celery worker that waits, and the means to give it work."""

    def __init__(self, spec: Spec, stage: Stage, concurrency: int) -> None:
        super().__init__(spec.name, stage)
        self.spec, self.workload = spec, "delay"
        self.app = create_app(spec.name)
        install(PRODUCERS.get(spec.kind, spec.kind), self.app)
        self._engine = new_engine()
        self._outbox = Session(self._engine)
        self._start = partial(Worker, spec, stage.folder, concurrency)
        self.worker = self._start()

    def restart(self) -> None:
        """A warm shutdown, and a new worker, as at a deploy."""
        self.worker.stop()
        self.worker = self._start()

    def stop(self) -> None:
        self.worker.stop()
        self._outbox.close()
        self._engine.dispose()

    def delay(self, name: str = CREDITS[0], **values: Any) -> None:
        """Send one job."""
        if self.spec.kind == "lists":
            self.app.tasks[name].delay(values)
        else:
            self.app.tasks[name].delay(**values)

    def accident(self, kind: str, number: int) -> None:
        """Send a job that meets an accident: see `benchmarks.apps.accidents`."""
        self.delay("bench.accident", kind=kind, number=number)

    def send(self, jobs: int) -> None:
        task = self.app.tasks[CREDITS[0]]
        values: dict[str, Any] = {"account_id": 7, "points": 50, "sent": time.time()}
        if self.workload == "enqueue":  # committed by `consume`, so that the relay's work is measured too
            harness: Any = Runtime.of(self.app)
            for _ in range(jobs):
                harness.enqueue(self._outbox, task, **values)
            return
        senders: dict[str, Callable[[int], object]] = {
            "delay": lambda _: self.delay(**values),
            "slow": lambda _: self.delay(**values, pause=0.02),
            "types": lambda number: self.delay(CREDITS[number % len(CREDITS)], **values),
            "chains": lambda first: chain([task.si(**values) for _ in range(min(5, jobs - first))]).delay(),
        }
        # Threads overlap the waits for RabbitMQ's publisher confirms.
        with ThreadPoolExecutor(SENDERS if self.app.conf.broker_url.startswith("amqp") else 1) as threads:
            list(threads.map(senders[self.workload], range(0, jobs, 5 if self.workload == "chains" else 1)))

    def consume(self, on: bool) -> None:
        """Have the worker take messages, or stop it."""
        verb = self.app.control.add_consumer if on else self.app.control.cancel_consumer
        # A worker that has just started may miss a command: it says "ready" before it listens for them on Redis.
        for _ in range(ASKED):
            answers = verb(self.app.conf.task_default_queue, destination=[self.worker.node], reply=True, timeout=2)
            if answers and "ok" in answers[0][self.worker.node]:
                self._outbox.commit()
                return
        raise RuntimeError(f"the {self.name} worker did not answer: {answers}")

    def pids(self) -> list[int]:
        return [self.worker.process.pid]

    def backends(self) -> list[int]:
        """Return the process IDs of the worker's PostgreSQL sessions."""
        rows = self.sql.rows("SELECT pid FROM pg_stat_activity WHERE application_name = %s", self.name)
        return [pid for (pid,) in rows]

    def usage(self) -> tuple[float, float, float]:
        return used([self.worker.process.pid]), used(self.worker.children()), used(self.backends())


def candidates(kind: str, setup: str = "bare", prefetches: Iterable[int] = PREFETCHES) -> list[Spec]:
    """Return the configurations to try for a baseline. celery-batches needs enough messages to fill its lists."""
    return [Spec(kind, setup, prefetch) for prefetch in ([200] if kind == "batches" else prefetches)]


@contextmanager
def waiting(specs: Iterable[Spec], stage: Stage, concurrency: int) -> Iterator[list[Variant]]:
    """Workers that have started and take nothing yet; they end with the context."""
    with ExitStack() as stack:
        made = []
        for spec in specs:
            made.append(Variant(spec, stage, concurrency))
            stack.callback(made[-1].stop)
        for variant in made:
            variant.worker.await_ready()
            variant.consume(False)
        yield made
        with ThreadPoolExecutor(len(made)) as threads:
            list(threads.map(Variant.stop, made))


@dataclass(frozen=True)
class Latency:
    """Seconds from before the job was sent until it was committed."""

    p50: float
    p99: float


def latencies(variants: list[Variant], jobs: int, interval: float) -> dict[str, Latency]:
    """Send single jobs to idle workers, the variants in turn, every `interval` seconds."""
    found: dict[str, Any] = {}
    for variant in variants:
        variant.sql.rows("TRUNCATE bench.ledger")
        variant.consume(True)
    sent: list[tuple[float, str]] = []
    for number in range(jobs * len(variants)):
        variant = variants[number % len(variants)]
        moment = time.time()
        sent.append((moment, variant.name))
        variant.delay(account_id=number, points=50, sent=moment)
        time.sleep(max(0.0, moment + interval - time.time()))
    variants[0].await_effects(len(sent))
    whose = dict(sent)
    times: dict[str, list[float]] = {variant.name: [] for variant in variants}
    for committed, moment in variants[0].commits():
        times[whose[moment]].append(committed - moment)
    for variant in variants:
        variant.consume(False)
        found[variant.name] = Latency(quantile(times[variant.name], 0.5), quantile(times[variant.name], 0.99))
    return found

"""The contenders: each has a producer and a worker, and is timed by PostgreSQL's commit timestamps."""

import copy
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

from celery import chain
from sqlalchemy.orm import Session

from benchmarks.apps import install
from benchmarks.apps.common import CREDITS, create_app
from benchmarks.apps.ledger import WAIT, new_engine
from benchmarks.processes import Spec, Worker, family, used
from benchmarks.servers import Stage
from benchmarks.stats import quantile
from harness.dev.process import format_log_tail
from harness.runtime import Runtime

#: The prefetch multipliers that a plain Celery baseline is tried with.
PREFETCHES = (1, 4, 64)
#: Kinds whose producer uses another kind's tasks. The messages are the same.
PRODUCERS = {"batches": "unfenced", "django_task": "unfenced", "django_job": "harness", "django_line": "line"}
PRODUCERS |= {"django_update_task": "unfenced", "django_update_autocommit": "unfenced", "django_update_job": "harness"}
#: The share of a backlog that is ignored at each end, where not all processes are busy.
EDGE = 0.05
TIMEOUT = 120.0
#: The number of times to send a control command that gets no reply.
CONTROL_ATTEMPTS = 12
#: Threads that send a backlog.
SENDERS = 8
_PRODUCER = (sys.executable, "-m", "benchmarks.apps.producer")


@dataclass(frozen=True)
class Sample:
    """One round: jobs per second, and WAL bytes and CPU seconds per job.

    `whole` covers all processes, including the broker and PostgreSQL's background processes.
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
    """A system under test. Each of its jobs inserts one ledger row."""

    def __init__(self, name: str, stage: Stage) -> None:
        self.name, self.stage, self.sql, self.log = name, stage, stage.sql, stage.folder / f"{name}.log"
        self.jobs_done = 0

    @abstractmethod
    def send(self, jobs: int) -> None:
        """Queue `jobs` jobs while the worker is not consuming."""

    @abstractmethod
    def consume(self, on: bool) -> None:
        """Start or stop consuming."""

    @abstractmethod
    def pids(self) -> list[int]:
        """Return the IDs of its top-level processes."""

    @abstractmethod
    def stop(self) -> None:
        """End its processes."""

    def usage(self) -> tuple[float, float, float]:
        """Return the CPU seconds used so far by the worker's parent, its children and their PostgreSQL backends."""
        return (0.0, 0.0, 0.0)

    def usage_of_all(self) -> float:
        """Return the CPU seconds used so far by the worker, PostgreSQL and the broker."""
        return used(family([*self.pids(), self.stage.postgres.pid, self.stage.broker.pid]))

    def work_off(self, jobs: int) -> Sample:
        """Queue a backlog, then measure how fast the worker drains it."""
        self.sql.rows("TRUNCATE bench.ledger")
        self.send(jobs)
        before, whole = self.usage(), self.usage_of_all()
        lsn = self.sql.value("SELECT pg_current_wal_insert_lsn()")
        self.consume(True)
        self.await_effects(jobs)
        self.jobs_done += jobs
        wal = self.sql.value("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", lsn)
        spent = [(after - was) / jobs for was, after in zip(before, self.usage(), strict=True)]
        whole = (self.usage_of_all() - whole) / jobs
        self.consume(False)
        moments = sorted(row[0] for row in self.commits())
        first, last = int(jobs * EDGE), int(jobs * (1 - EDGE)) - 1
        # A smoke test may commit all its jobs in one transaction.
        rate = (last - first) / max(moments[last] - moments[first], 1e-3)
        return Sample(rate, float(wal) / jobs, whole, *spent)

    def send_each(self, jobs: int) -> None:
        """Send jobs one at a time."""
        self.send(jobs)

    def send_and_work_off(self, jobs: int) -> float:
        """Send jobs one at a time to the running worker. Return their rate from the first send to the last commit."""
        self.sql.rows("TRUNCATE bench.ledger")
        self.consume(True)
        self.send_each(jobs)
        self.await_effects(jobs)
        self.consume(False)
        committed, sent = zip(*self.commits(), strict=True)
        return float(jobs / (max(committed) - min(sent)))

    def commits(self) -> list[tuple[float, float]]:
        """Return each job's commit time and send time, in seconds since the epoch."""
        return self.sql.rows(
            "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8, sent FROM bench.ledger"
        )

    def count_effects(self) -> int:
        """Return how many jobs of the round have committed."""
        return int(self.sql.value("SELECT count(*) FROM bench.ledger"))

    def await_effects(self, jobs: int) -> None:
        deadline = time.monotonic() + TIMEOUT
        while (done := self.count_effects()) < jobs:
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self.name}: {done} of {jobs} jobs after {TIMEOUT:g} s{format_log_tail(self.log)}")
            time.sleep(0.05)


class Variant(Contender):
    """A Celery worker and its producer."""

    def __init__(self, spec: Spec, stage: Stage, concurrency: int) -> None:
        super().__init__(spec.name, stage)
        self.spec, self.workload = spec, "delay"
        self.app = create_app(spec.name)
        if spec.revision:  # on harness://, the queue is in the revision's schema
            self.app.conf.harness_schema = spec.get_environment()["BENCH_SCHEMA"]
        install(PRODUCERS.get(spec.kind, spec.kind), self.app)
        self._engine = new_engine()
        self._outbox = Session(self._engine)
        self._start = partial(Worker, spec, stage.folder, concurrency)
        self.worker = self._start()

    def with_workload(self, workload: str) -> Self:
        """Return a contender that sends another workload to the same worker."""
        variant = copy.copy(self)
        variant.workload = workload
        return variant

    def restart(self) -> None:
        """Replace the worker after a warm shutdown, as a deploy does."""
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
        """Send a job that fails once. See `benchmarks.apps.accidents`."""
        self.delay("bench.accident", kind=kind, number=number)

    def send(self, jobs: int) -> None:
        task = self.app.tasks[CREDITS[0]]
        values: dict[str, Any] = {"account_id": 7, "points": 50, "sent": time.time()}
        if self.workload == "enqueue":  # committed by `consume`, so that the relay's work is measured too
            self._enqueue(jobs, values)
            return
        senders: dict[str, Callable[[int], object]] = {
            "delay": lambda _: self.delay(**values),
            "slow": lambda _: self.delay(**values, pause=0.02),
            "waiting": lambda _: self.delay(**values, pause=WAIT),
            "types": lambda number: self.delay(CREDITS[number % len(CREDITS)], **values),
            "chains": lambda first: chain([task.si(**values) for _ in range(min(5, jobs - first))]).delay(),
        }
        # Threads overlap the waits for RabbitMQ's publisher confirms.
        with ThreadPoolExecutor(SENDERS if self.app.conf.broker_url.startswith("amqp") else 1) as threads:
            list(threads.map(senders[self.workload], range(0, jobs, 5 if self.workload == "chains" else 1)))

    def consume(self, on: bool) -> None:
        """Start or stop consuming."""
        verb = self.app.control.add_consumer if on else self.app.control.cancel_consumer
        # A worker that has just started may miss a command: it says "ready" before it listens for them on Redis.
        for _ in range(CONTROL_ATTEMPTS):
            answers = verb(self.app.conf.task_default_queue, destination=[self.worker.node], reply=True, timeout=2)
            if answers and "ok" in answers[0][self.worker.node]:
                self._commit_enqueued()
                return
        raise RuntimeError(f"the {self.name} worker did not answer: {answers}")

    def _enqueue(self, jobs: int, values: dict[str, Any]) -> None:
        harness: Any = Runtime.of(self.app)
        for _ in range(jobs):
            harness.enqueue(self._outbox, self.app.tasks[CREDITS[0]], **values)

    def _commit_enqueued(self) -> None:
        self._outbox.commit()

    def pids(self) -> list[int]:
        return [self.worker.process.pid]

    def backends(self) -> list[int]:
        """Return the process IDs of the worker's PostgreSQL sessions."""
        rows = self.sql.rows("SELECT pid FROM pg_stat_activity WHERE application_name = %s", self.name)
        return [pid for (pid,) in rows]

    def usage(self) -> tuple[float, float, float]:
        return used([self.worker.process.pid]), used(self.worker.children()), used(self.backends())


class Revision(Variant):
    """The worker of another commit. Its own code creates its tables and enqueues its jobs."""

    _producer: subprocess.Popen[Any] | None = None

    def __init__(self, spec: Spec, stage: Stage, concurrency: int) -> None:
        env = spec.get_environment() | {"PGAPPNAME": "producer"}  # or `usage` would count its session
        self._run = partial(subprocess.Popen, cwd=spec.get_source(stage.folder), env=env)
        if self._run([*_PRODUCER, "migrate"]).wait():
            raise RuntimeError(f"revision {spec.revision} cannot run the benchmark's {spec.kind!r} app")
        super().__init__(spec, stage, concurrency)

    def _enqueue(self, jobs: int, values: dict[str, Any]) -> None:
        self._producer = self._run([*_PRODUCER, str(jobs)], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if not (self._producer.stdout and self._producer.stdout.readline()):
            raise RuntimeError(f"revision {self.spec.revision} could not enqueue")

    def _commit_enqueued(self) -> None:
        if self._producer is not None:
            self._producer.communicate()
            self._producer = None


def candidates(kind: str, setup: str = "bare", prefetches: Iterable[int] = PREFETCHES) -> list[Spec]:
    """Return the configurations to try for a baseline. celery-batches needs enough messages to fill its lists."""
    return [Spec(kind, setup, prefetch) for prefetch in ([200] if kind == "batches" else prefetches)]


@contextmanager
def waiting(
    specs: Iterable[Spec], stage: Stage, concurrency: int, variant: type[Variant] = Variant
) -> Iterator[list[Variant]]:
    """Start workers that are not consuming yet, and stop them afterwards."""
    with ExitStack() as stack:
        made = []
        for spec in specs:
            made.append((Revision if spec.revision else variant)(spec, stage, concurrency))
            stack.callback(made[-1].stop)
        for each in made:
            each.worker.await_ready()
            each.consume(False)
        yield made
        stop_all(made)


def stop_all(contenders: Sequence[Contender]) -> None:
    """Stop contenders at the same time, because a warm shutdown mostly waits."""
    with ThreadPoolExecutor(max(len(contenders), 1)) as threads:
        list(threads.map(lambda contender: contender.stop(), contenders))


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

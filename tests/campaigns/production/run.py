"""Run one production soak: keep the workers busy, disturb them, and sample their state."""

from __future__ import annotations

import contextlib
import random
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from math import inf
from typing import Any

import psutil

from benchmarks.processes import family
from harness.maintenance.prune import DAY, prune
from harness.ops.periodic.actions import PRUNERS
from tests.campaigns.production.load import Load, Shape
from tests.campaigns.production.tasks import SERVICE, TABLES, Tasks, build_tasks
from tests.campaigns.production.trends import SNAPSHOT, Sample
from tests.campaigns.runner.command import Run
from tests.campaigns.runner.fleet import kill_one
from tests.campaigns.runner.rig import Rig
from tests.rigs.workers import ForkedWorker, State

WORKERS = 2
#: Seconds without a finished job after which the rest count as stuck.
QUIET = 180.0
#: Seconds after which a fence is made to look expired, so that pruning has work. Every redelivery comes sooner.
FENCE_LIFE = 180
TABLE_SIZE = "SELECT pg_total_relation_size('core.inbox') + pg_total_relation_size('core.processed_jobs')"


class ProductionWorker(ForkedWorker):
    app = "tests.campaigns.production.app"


@dataclass
class Result:
    """`findings` lists the jobs that break each promise. `kills` are in seconds since the start."""

    findings: dict[str, list[Any]] = field(default_factory=dict)
    samples: list[Sample] = field(default_factory=list)
    kills: list[float] = field(default_factory=list)
    pruned: int = 0


def soak(run: Run, shape: Shape) -> Result:
    with Rig(run) as rig:
        tasks = rig.enter_context(contextlib.closing(build_tasks(rig.broker.url, rig.database)))
        rig.state.sql(TABLES)
        load = Load(tasks, rig.state, shape, run.seed)
        load.schedule_reminders()
        for _ in range(WORKERS):
            options = ["--loglevel=WARNING"]
            rig.add_worker(ProductionWorker, rig.broker.url, rig.database, options=options, lease=shape.lease).launch()
        return _Soak(rig, load).run()


class _Soak:
    def __init__(self, rig: Rig, load: Load) -> None:
        self.rig, self.load, self.state, self.workers = rig, load, rig.state, rig.workers
        self.rng = random.Random(f"kills {rig.run.seed}")
        self.result, self.began = Result(), time.monotonic()
        self.snapshot: Any = None

    def run(self) -> Result:
        load, jobs = self.load, self.load.shape.jobs
        # Events follow the jobs' progress, so that a run has the same shape at any size and on any machine.
        kills = min(20, max(2, jobs // 25_000))
        kill_at = [(number + 0.5) / kills for number in range(kills)]
        pruning: Future[int] | None = None
        sampled = (self.began, 0)
        every = max(0.1, load.shape.window / 4000)  # topping up reads the whole window
        with ThreadPoolExecutor(1) as background:
            for _ in self.rig.watch(self._top_up, quiet=QUIET, every=every, log_every=inf):
                now, finished, done = time.monotonic(), load.finished, load.finished / jobs
                self._hold_snapshot(SNAPSHOT[0] <= done < SNAPSHOT[1])
                if kill_at and done >= kill_at[0]:
                    del kill_at[0]
                    self._kill()
                if now - sampled[0] >= 10 or finished - sampled[1] >= jobs / 50:
                    self._sample(done, (finished - sampled[1]) / (now - sampled[0]))
                    sampled = (now, finished)
                    if pruning is None or pruning.done():
                        self.result.pruned += pruning.result() if pruning else 0
                        pruning = background.submit(_prune, load.tasks, self.state)
            self.result.pruned += pruning.result() if pruning else 0
        self._hold_snapshot(False)
        self.rig.drain(self._count_leftovers, quiet=QUIET)
        self.result.findings = load.check()
        return self.result

    def _top_up(self) -> int:
        """Send more jobs, and return the number that have yet to finish."""
        self.load.top_up()
        return self.load.shape.jobs - self.load.finished

    def _hold_snapshot(self, wanted: bool) -> None:
        if wanted and self.snapshot is None:
            self.snapshot = self.state.engine.connect().execution_options(isolation_level="REPEATABLE READ")
            self.snapshot.exec_driver_sql("SELECT 1")
        elif not wanted and self.snapshot is not None:
            self.snapshot.close()
            self.snapshot = None

    def _kill(self) -> None:
        """Kill one of a worker's children or, every other time, the whole worker, which a supervisor then restarts."""
        worker = self.rng.choice(self.workers)
        self.result.kills.append(time.monotonic() - self.began)
        if len(self.result.kills) % 2 and (children := worker.children()):
            kill_one(children, self.rng)
        else:
            worker.kill()
            worker.launch()

    def _sample(self, done: float, throughput: float) -> None:
        used = _measure_memory(family(worker.process.pid for worker in self.workers if worker.process))
        tables = self.state.sql(TABLE_SIZE)[0][0] / 2**20
        seconds, held = time.monotonic() - self.began, self.snapshot is not None
        sample = Sample(seconds, done, throughput, self.load.oldest_due(), used, tables, held)
        self.result.samples.append(sample)
        self.rig.run.log(
            f"{seconds:6.0f} s {done:6.1%} {throughput:5.0f} jobs/s, oldest {sample.oldest_due:5.1f} s, "
            f"memory {used:4.0f} MiB, tables {tables:5.0f} MiB{', snapshot' * held}"
        )

    def _count_leftovers(self) -> int:
        """Count the fan-out's remaining tasks, and the inbox rows that are not reminders."""
        query = "SELECT (SELECT count(*) FROM core.inbox) - (SELECT count(*) FROM fanned)"
        return max(0, self.state.sql(query)[0][0] - self.load.shape.reminders + self.load.shape.leaves)


def _measure_memory(pids: list[int]) -> float:
    """Return the total RSS in MiB. PSS jumps when a fresh sidecar replaces a forked one, which shares pages."""
    total = 0
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            total += psutil.Process(pid).memory_info().rss
    return total / 2**20


def _prune(tasks: Tasks, state: State) -> int:
    """Age the older fences past their retention, add one that is certain to have expired, and prune."""
    state.sql(f"""
        UPDATE core.processed_jobs SET processed_at = processed_at - interval '8 days'
        WHERE state = 'done' AND processed_at BETWEEN now() - interval '1 day' AND now() - interval '{FENCE_LIFE} s';
        INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at)
        VALUES (gen_random_uuid(), '{SERVICE}/work', 'done', now() - interval '8 days')""")
    harness = tasks.harness
    return prune(harness.database, harness.store, SERVICE, 7 * DAY, 7 * DAY, harness.events, PRUNERS)["fences"]

"""Compare what a service's workers use with plain Celery's: `python -m benchmarks.footprint`.

Both fleets work off the same jobs, some of which fail once, and then idle. The harness runs as in the README, with
`track=["*"]` and a metrics port. Finally its elected workers are killed, to time the takeover. Other tables show what
the harness adds to a web process that only sends plain tasks, and to the one elected worker of a small deployment.
`--large` measures the memory of one large worker with jobs.
"""

import argparse
import os
import re
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil  # type: ignore[import-untyped]
from celery import Celery

from benchmarks.page import Figure
from benchmarks.processes import ROOT, memory
from benchmarks.recording import RESULTS_HELP, Recording
from benchmarks.servers import Stage, prepared
from harness.dev.process import ProcessTree

CONCURRENCY, JOBS = 2, 200
#: The modules of a large app.
LARGE_APP = 1200
#: The workers that start together.
WAVE = 6
#: A job's duration grows with the fleet, so that every pool process runs one and opens its connection.
SECONDS_PER_WORKER = 0.02


@dataclass
class Footprint:
    """A fleet's totals. `round_trips` are those of its quietest and busiest worker, per idle second."""

    processes: int
    mebibytes: float
    busy_connections: int
    idle_connections: int
    round_trips: tuple[float, float]


class Fleet:
    """The workers of one `kind`. Each one's name is also the application name of its connections."""

    def __init__(self, stage: Stage, kind: str, workers: dict[str, ProcessTree]) -> None:
        self.stage, self.kind, self.workers = stage, kind, workers

    def log(self, name: str) -> str:
        return (self.stage.folder / f"{name}.log").read_text(errors="replace")

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 180
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError("\n".join(self.log(name)[-2000:] for name in self.workers))
            time.sleep(0.05)

    def count_connections(self) -> int:
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name = ANY(%s)"
        return int(self.stage.sql.value(query, list(self.workers)))

    def work_off(self, jobs: int, task: str = "credit") -> int:
        """Run jobs, of which every tenth is retried. Return the highest number of connections that was seen."""
        sql, seen = self.stage.sql, [0]
        sql.rows("TRUNCATE bench.ledger")
        with Celery(broker=self.stage.broker.url, set_as_current=False) as app:
            for number in range(jobs):
                app.send_task("tracked" if number % 2 else task, (number,), queue=self.kind)

        def is_done() -> bool:
            seen.append(self.count_connections())
            return bool(sql.value("SELECT count(*) FROM bench.ledger") >= jobs)

        self.until(is_done)
        return max(seen)

    def count_round_trips(self, seconds: float) -> Counter[str]:
        sql, log = self.stage.sql, self.stage.postgres.log
        sql.rows("ALTER SYSTEM SET log_statement = 'all'")
        sql.rows("SELECT pg_reload_conf()")
        offset = log.stat().st_size
        time.sleep(seconds)
        lines = log.read_bytes()[offset:].decode(errors="replace")
        sql.rows("ALTER SYSTEM RESET log_statement")
        sql.rows("SELECT pg_reload_conf()")
        return Counter(re.findall(r"^(\w+)\|\d+\|LOG:  (?:statement|execute)", lines, re.M))

    def measure(self, seconds: float) -> Footprint:
        busy = self.work_off(max(JOBS, 30 * len(self.workers)))
        time.sleep(3)
        trips = self.count_round_trips(seconds)
        rates = [trips[name] / seconds for name in self.workers]
        pids = self.list_pids()
        return Footprint(len(pids), memory(pids), busy, self.count_connections(), (min(rates), max(rates)))

    def list_pids(self) -> list[int]:
        parents = [psutil.Process(worker.pid) for worker in self.workers.values()]
        return [process.pid for parent in parents for process in (parent, *parent.children(recursive=True))]

    def await_sidecars(self) -> None:
        """Wait until a relay and a watch process have loaded the app and reported."""
        query = "SELECT count(DISTINCT role) FROM core.presence WHERE role IN ('relay', 'watch')"
        self.until(lambda: self.stage.sql.value(query) == 2)

    def stop(self) -> None:
        for worker in self.workers.values():
            worker.end(15)

    def time_takeover(self) -> float:
        """Kill every elected worker, and return the seconds until a job that needs the relay has finished."""
        for name in [name for name in self.workers if "elected to run the relay" in self.log(name)]:
            self.workers.pop(name).kill_all()
        began = time.monotonic()
        self.work_off(1)
        return time.monotonic() - began


@contextmanager
def start_fleet(
    stage: Stage, kind: str, size: int, setup: str, pool: str = "prefork", **variables: str
) -> Iterator[Fleet]:
    with ExitStack() as cleanup:
        fleet = Fleet(stage, kind, workers := {})
        for name in (f"{variables.get('BENCH_NAME', kind)}{number}" for number in range(size)):
            command = [sys.executable, "-m", "celery", "-A", "benchmarks.apps.fleet", "worker", "-l", "INFO"]
            command += ["-c", str(CONCURRENCY), "-n", f"{name}@bench", "--without-gossip", "--without-mingle"]
            command += ["-P", pool]
            env = os.environ | {"PGAPPNAME": name, "BENCH_KIND": kind, "BENCH_SETUP": setup}
            env |= {"BENCH_MODULES": "0", **variables}
            env["BENCH_SECONDS"] = str(SECONDS_PER_WORKER * size)
            workers[name] = ProcessTree(command, folder=ROOT, log=stage.folder / f"{name}.log", env=env)
            cleanup.callback(workers[name].kill_all)
            if len(workers) % WAVE == 0 or len(workers) == size:
                fleet.until(lambda: all(" ready." in fleet.log(name) for name in workers))
        yield fleet


def measure_large_app(stage: Stage, setup: str, pool: str, case: str) -> float:
    """Return the MiB of one worker: `plain`, with its sidecars `off`, or elected `first` or `later`."""
    kind = "plain" if case == "plain" else "tracking" if pool == "gevent" else "harness"
    variables = {"BENCH_MODULES": str(LARGE_APP), "BENCH_SIDECARS": case, "BENCH_NAME": f"{pool}_{case}"}
    with (
        start_fleet(stage, kind, 2 if case == "later" else 0, setup, "solo", BENCH_NAME=f"before_{pool}") as elected,
        start_fleet(stage, kind, 1, setup, pool, **variables) as fleet,
    ):
        elected.stop()
        stage.sql.rows("TRUNCATE core.presence")
        if case in ("first", "later"):
            fleet.await_sidecars()
        fleet.work_off(20, task="tracked")
        time.sleep(3)
        size = memory(fleet.list_pids())
        fleet.stop()  # it gives up its roles
        return size


def compare_large_apps(stage: Stage, setup: str) -> Iterator[Figure]:
    """Yield the memory of one worker of a large app, for each way in which it can come to run the relay and watch."""
    cases = {
        "plain": "Plain Celery",
        "off": "Without sidecars",
        "first": "Elected at startup",
        "later": "Elected later",
    }
    for pool in ("prefork", "threads", "gevent"):
        for case, column in cases.items():
            size = measure_large_app(stage, setup, pool, case)
            yield Figure("One worker of a large app (PSS, MiB)", pool, column, f"{size:.0f}", published=False)


def measure_elected(stage: Stage, setup: str, seconds: float, kind: str, case: str, pool: str) -> Footprint:
    """Measure one idle worker of a large app. It is elected `first` or `later`, or is `standby` or `brokerless`."""
    variables = {"BENCH_MODULES": str(LARGE_APP), "BENCH_NAME": f"{kind}_{case}_{pool}"}
    variables |= {"CELERY_BROKER_URL": "harness://"} if case == "brokerless" else {}
    others = 2 if case in ("later", "standby") else 0
    with (
        start_fleet(stage, kind, others, setup, "solo", BENCH_NAME="before") as elected,
        start_fleet(stage, kind, 1, setup, pool, **variables) as fleet,
    ):
        if case != "standby":
            elected.stop()
        stage.sql.rows("TRUNCATE core.presence")
        if kind != "plain":
            fleet.await_sidecars()
        time.sleep(5)
        rate = fleet.count_round_trips(seconds)[next(iter(fleet.workers))] / seconds
        pids = fleet.list_pids()
        connections = fleet.count_connections()
        found = Footprint(len(pids), memory(pids), connections, connections, (rate, rate))
        fleet.stop()
        elected.stop()
        return found


def compare_elected_workers(stage: Stage, setup: str, seconds: float) -> Iterator[Figure]:
    """Yield what a worker adds to plain Celery's."""
    cases = {
        "Tracked tasks, first worker to start": ("tracking", "first", "solo"),
        "Tracked tasks, after taking over": ("tracking", "later", "solo"),
        "Tracked tasks on `harness://`, first worker to start": ("tracking", "brokerless", "solo"),
        "Tracked tasks on gevent, first worker to start": ("tracking", "first", "gevent"),
        "Tracked tasks on gevent, after taking over": ("tracking", "later", "gevent"),
        "Jobs, first worker to start": ("harness", "first", "solo"),
        "Jobs, after taking over": ("harness", "later", "solo"),
        "Jobs, while other workers run the relay and the watch": ("harness", "standby", "solo"),
    }
    baselines = {pool: measure_elected(stage, setup, 1, "plain", "first", pool) for pool in ("solo", "gevent")}
    for label, (kind, case, pool) in cases.items():
        it, plain = measure_elected(stage, setup, seconds, kind, case, pool), baselines[pool]
        cells = {
            "Processes": str(it.processes - plain.processes),
            "PSS, MiB": f"{it.mebibytes - plain.mebibytes:.0f}",
            "Connections": str(it.idle_connections),
            "Statements a second": f"{it.round_trips[0]:.1f}",
        }
        for column, value in cells.items():
            yield Figure("An idle worker adds to plain Celery", label, column, value)


def compare_web_processes(broker: str, rounds: int = 7) -> Iterator[Figure]:
    """Yield the medians for a web process without and with the harness. They alternate, to see the same load."""
    kinds: dict[str, list[list[float]]] = {"plain": [], "harness": []}
    # As in a deployment, the bytecode is cached.
    env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    for _ in range(rounds):
        for kind, samples in kinds.items():
            command = [sys.executable, "-m", "benchmarks.apps.web", kind, broker]
            samples.append([*map(float, subprocess.check_output(command, cwd=ROOT, env=env).split())])
    for at, (label, digits) in enumerate((("CPU seconds to start", 2), ("Memory (RSS, MiB)", 1), ("Modules", 0))):
        for column, samples in zip(("Plain Celery", "Harness"), kinds.values(), strict=True):
            value = statistics.median(sample[at] for sample in samples)
            table = "A Django process that sends a plain task"
            yield Figure(table, label, column, f"{value:.{digits}f}", details={"rounds": rounds})


def compare_fleets(stage: Stage, setup: str, seconds: float, workers: int) -> Iterator[Figure]:
    """Yield the totals of a fleet without and with the harness, and the time of a takeover."""
    stage.sql.rows("TRUNCATE core.presence")
    with start_fleet(stage, "plain", workers, setup) as fleet:
        plain = fleet.measure(1)
    with start_fleet(stage, "harness", workers, setup) as fleet:
        harness, takeover = fleet.measure(seconds), fleet.time_takeover()
    rows: dict[str, Callable[[Footprint], float]] = {
        "Processes": lambda it: it.processes,
        "Memory (PSS, MiB)": lambda it: round(it.mebibytes),
        "Connections, idle": lambda it: it.idle_connections,
        "Connections, peak while every tenth job is retried": lambda it: it.busy_connections,
        "Idle round trips a second, quietest worker": lambda it: round(it.round_trips[0], 1),
        "Idle round trips a second, busiest worker": lambda it: round(it.round_trips[1], 1),
    }
    table = f"{workers} workers of {CONCURRENCY} processes"
    for label, read in rows.items():
        yield Figure(table, label, "Plain Celery", str(read(plain)), published=False)
        yield Figure(table, label, "Harness", str(read(harness)), published=False)
    label = "Seconds until the relay resumes after every elected worker is killed"
    yield Figure(table, label, "Harness", f"{takeover:.1f}", published=False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=6, choices=range(3, 101), metavar="3..100")
    parser.add_argument("--seconds", type=float, default=30, help="the idle time in which round trips are counted")
    parser.add_argument("--setup", choices=("sessions", "django"), default="sessions")
    parser.add_argument("--web", action="store_true", help="measure only the web process")
    parser.add_argument("--large", action="store_true", help="measure only one worker of a large app")
    parser.add_argument("--elected", action="store_true", help="measure only an elected worker")
    parser.add_argument("--results", type=Path, help=RESULTS_HELP)
    options = parser.parse_args()
    recording = Recording("footprint", options.results, rounds=1)
    is_full_run = not (options.web or options.large or options.elected)
    with prepared("redis", max_connections=str(100 + 5 * options.workers)) as stage:
        recording.note_server(stage.sql)
        if options.large:
            recording.add(compare_large_apps(stage, options.setup))
        if options.web or is_full_run:
            recording.add(compare_web_processes(stage.broker.url))
        if options.elected or is_full_run:
            recording.add(compare_elected_workers(stage, options.setup, options.seconds))
        if is_full_run:
            recording.add(compare_fleets(stage, options.setup, options.seconds, options.workers))
    recording.finish()


if __name__ == "__main__":
    main()

"""Measure the CPU time and statements of a job that reaches an idle worker, beside plain Celery and Procrastinate."""

import json
import random
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import click

from benchmarks.apps.common import NO_BROKER, README
from benchmarks.page import Figure
from benchmarks.peers.workers import Peer
from benchmarks.processes import PEERS, ROOT, Spec, Worker, family, resolve_revision, used
from benchmarks.recording import Recording, results_option
from benchmarks.rounds import QUOTED_ROUNDS
from benchmarks.servers import Stage, prepared
from benchmarks.stats import median
from benchmarks.traffic import log_statements
from benchmarks.variants import TIMEOUT

CONCURRENCY = 2
#: The rounds in which statements are counted. A single one could coincide with a worker's rare chores.
COUNTED_ROUNDS = 3
#: Seconds after a round's last send in which its job ends. Asking sooner would add to PostgreSQL's time.
SETTLE = 0.1
#: The application name and the text of a query in PostgreSQL's log, which indents its further lines.
_QUERY = re.compile(r"^([^|\n]*)\|\d+\|LOG:  (?:statement|execute [^:]*): (.*(?:\n\t.*)*)", re.MULTILINE)
_LITERAL_OR_COMMENT = re.compile(r"'[^']*'|--.*")


class Way(NamedTuple):
    """A way to send and run a job. Procrastinate has no `spec`."""

    title: str
    spec: Spec | None
    call: str = "delay"
    has_broker: bool = True


PLAIN = Way("Plain Celery on Redis", Spec("unfenced", README))
WAYS = {
    "delay": Way("`.delay()` on Redis", Spec("recommended", README)),
    "no-broker": Way("`.delay()` on `harness://`", Spec("recommended", f"{NO_BROKER}_{README}"), has_broker=False),
    "enqueue": Way("`enqueue` on Redis", Spec("recommended", README), "enqueue"),
    "procrastinate": Way("Procrastinate", None, has_broker=False),
}
#: A job's CPU milliseconds in each part of a deployment, and in "Total".
Cost = dict[str, float]


@dataclass
class Deployment:
    """A sender and a worker on servers of their own, so that all of the servers' time is theirs."""

    way: Way
    stage: Stage
    sender: subprocess.Popen[str]
    worker_pid: int
    sent: int = 0

    def run(self, arrivals: Sequence[float]) -> None:
        """Send jobs after these numbers of seconds, and wait until each has written one row."""
        print(json.dumps(arrivals), file=self.sender.stdin, flush=True)
        if not (self.sender.stdout and self.sender.stdout.readline()):
            raise click.ClickException(f"{self.way.title}: the sender has exited.")
        self.sent += len(arrivals)
        deadline = time.monotonic() + TIMEOUT
        time.sleep(SETTLE)
        while (done := self.stage.sql.value("SELECT count(*) FROM bench.ledger")) != self.sent:
            if time.monotonic() > deadline:
                raise click.ClickException(f"{self.way.title}: {self.sent} jobs have written {done} rows.")
            time.sleep(SETTLE)

    def measure(self, arrivals: Sequence[float]) -> Cost:
        """Run a round, and return the cost of a job."""
        parts = {"Sender": self.sender.pid, "Worker": self.worker_pid, "PostgreSQL": self.stage.postgres.pid}
        if self.way.has_broker:
            parts["Broker"] = self.stage.broker.pid
        before = {pid: used([pid]) for pid in family(parts.values())}
        self.run(arrivals)
        cost = {
            part: 1000 * sum(used([pid]) - before.get(pid, 0.0) for pid in family([parent])) / len(arrivals)
            for part, parent in parts.items()
        }
        return {"Total": sum(cost.values()), "Broker": 0.0} | cost

    def list_queries(self, arrivals: Sequence[float]) -> list[str]:
        """Run a round, and return the text of each round trip to PostgreSQL."""
        log = self.stage.postgres.log
        log_statements(self.stage.sql, "all")
        offset = log.stat().st_size
        self.run(arrivals)
        logged = log.read_bytes()[offset:].decode(errors="replace")
        log_statements(self.stage.sql, "none")
        return [query for application, query in _QUERY.findall(logged) if application != "benchmark"]


@contextmanager
def deploy(way: Way) -> Iterator[Deployment]:
    """Start the servers, the worker and the sender. A revision's own code migrates and sends too."""
    with prepared("redis") as stage, ExitStack() as stack:
        if way.spec is None:
            peer = Peer("procrastinate", stage, processes=1)
            peer.concurrency = CONCURRENCY
            stack.callback(peer.stop)
            peer.start()
            [pid] = peer.pids()
            folder, env = ROOT, None
            command = [str(PEERS), "-m", "benchmarks.peers.procrastinate", "send-rounds"]
        else:
            folder, env = way.spec.get_source(stage.folder), way.spec.get_environment()
            if way.spec.revision:
                subprocess.check_call(
                    [sys.executable, "-m", "benchmarks.apps.producer", "migrate"], cwd=folder, env=env
                )
            worker = Worker(way.spec, stage.folder, CONCURRENCY)
            stack.callback(worker.stop)
            worker.await_ready()
            pid = worker.process.pid
            command = [sys.executable, "-m", "benchmarks.apps.sender", way.call]
        pipe = subprocess.PIPE
        sender = stack.enter_context(subprocess.Popen(command, cwd=folder, env=env, stdin=pipe, stdout=pipe, text=True))
        stack.callback(sender.kill)
        yield Deployment(way, stage, sender, pid)


def draw_arrivals(jobs: int, rate: float, seed: int) -> list[float]:
    """Return random times in seconds. A fixed interval could stay in phase with a worker's own timers."""
    generator = random.Random(seed)
    return sorted(generator.uniform(0, jobs / rate) for _ in range(jobs))


def count_statements(queries: Sequence[str]) -> int:
    """Count the statements in these queries. An empty query, as a pool's health check sends, has none."""
    return sum(bool(part.strip()) for query in queries for part in _LITERAL_OR_COMMENT.sub("", query).split(";"))


def measure_traffic(deployment: Deployment, jobs: int, rate: float) -> dict[str, str]:
    """Return a job's median statements and round trips, by column."""
    rounds = [deployment.list_queries(draw_arrivals(jobs, rate, seed)) for seed in range(COUNTED_ROUNDS)]
    return {
        "Statements": f"{statistics.median(map(count_statements, rounds)) / jobs:.1f}",
        "Round trips": f"{statistics.median(map(len, rounds)) / jobs:.1f}",
    }


def describe_cost(way: Way, rounds: Sequence[Mapping[Way, Cost]]) -> dict[str, str]:
    """Return a way's CPU times by column."""
    cells = {"CPU time relative to plain Celery": _compare(rounds, way, PLAIN, "Total")}
    for part in ("Total", "Sender", "Worker", "PostgreSQL", "Broker"):
        cells[f"{part}, ms"] = f"{statistics.median(each[way][part] for each in rounds):.1f}"
    return cells


def _compare(rounds: Sequence[Mapping[Way, Cost]], way: Way, base: Way, part: str) -> str:
    return "1" if way == base else str(median([each[way][part] / each[base][part] for each in rounds]))


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--only", multiple=True, type=click.Choice([*WAYS]), help="Repeatable. Plain Celery always runs.")
@click.option("--rate", type=click.IntRange(1, 100), default=10, show_default=True, help="Jobs per second.")
@click.option("--jobs", type=click.IntRange(5, 10_000), default=60, show_default=True, help="Jobs per round.")
@click.option("--rounds", type=click.IntRange(1, 100), default=QUOTED_ROUNDS, show_default=True)
@click.option("--revision", default="", callback=resolve_revision, help="Add this git revision to each round.")
@results_option
def main(only: tuple[str, ...], rate: int, jobs: int, rounds: int, revision: str, results: Path | None) -> None:
    chosen = [way for name, way in WAYS.items() if name in (only or WAYS)]
    if WAYS["procrastinate"] in chosen and not PEERS.exists():
        raise click.UsageError("Procrastinate is not installed. Run `make bench NAME=steady`, or choose with --only.")
    earlier = {
        way: way._replace(title=f"{way.title}, at {revision}", spec=way.spec._replace(revision=revision))
        for way in chosen
        if revision and way.spec
    }
    recording = Recording("steady", results, rounds)
    with ExitStack() as stack:
        deployments = [stack.enter_context(deploy(way)) for way in (PLAIN, *chosen, *earlier.values())]
        recording.note_server(deployments[0].stage.sql)
        for each in deployments:  # opens the connections and fills the caches
            each.run(draw_arrivals(min(jobs, 30), 2 * rate, seed=0))
        traffic = {each.way: measure_traffic(each, jobs // 2, rate) for each in deployments}
        measured = []
        for number in range(1, rounds + 1):
            click.echo(f"Round {number} of {rounds}.", err=True)
            measured.append({each.way: each.measure(draw_arrivals(jobs, rate, seed=number)) for each in deployments})
            deployments.append(deployments.pop(0))
    for way, counts in traffic.items():
        table, published = f"Per job, at {rate} a second", way not in earlier.values()
        recording.add(Figure(table, way.title, *cell, published) for cell in describe_cost(way, measured).items())
        recording.add(Figure(table, way.title, *cell, published, {"rounds": COUNTED_ROUNDS}) for cell in counts.items())
    for way, base in earlier.items():
        for part in ("Total", "Worker", "PostgreSQL"):
            ratio = _compare(measured, way, base, part)
            recording.add([Figure(f"CPU time relative to {revision}", way.title, part, ratio, published=False)])
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.steady")

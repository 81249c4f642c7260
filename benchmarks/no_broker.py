"""Measure `broker="harness://"` beside plain Celery on Redis and other queues in PostgreSQL."""

import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import click
from celery import Celery, Task, group

from benchmarks.apps import install
from benchmarks.apps.common import CREDITS, EARLY, NO_BROKER, README, create_app
from benchmarks.footprint import WAVE, Fleet
from benchmarks.page import Figure
from benchmarks.peers.figures import NAMES
from benchmarks.peers.workers import Peer
from benchmarks.processes import ROOT, Spec, family, resolve_revision, used
from benchmarks.recording import Recording, results_option
from benchmarks.rounds import Turn, fastest, in_turn, ratio
from benchmarks.servers import Stage, prepared
from benchmarks.stats import Median, median
from benchmarks.variants import Contender, candidates, latencies, waiting
from harness.dev.process import ProcessTree

PROCESSES = 2
PEERS = ("procrastinate", "pgqueuer")
#: The mean number of jobs per second that a fleet is sent, one at a time.
STREAM = 50
_FILL = """
    INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, available_at)
    SELECT %s, %s, 'filler', gen_random_uuid(), '', '{}', '{}', %s, now() + %s * interval '1 s'
    FROM generate_series(1, %s)
"""
RATE = "rate relative to plain Celery on Redis"
DELAY = "Sending with `.delay()`"
PARTS = ("default", "late", "throughput", "sending", "latency", "fleet")


class Row(NamedTuple):
    """A measure and its result. Only the published ones appear in RESULTS.md."""

    name: str
    result: Median | str
    published: bool = False

    def build_figure(self) -> Figure:
        rounds = self.result.rounds if isinstance(self.result, Median) else 1
        return Figure("Measure", self.name, "Result", str(self.result), self.published, {"rounds": rounds})


def compare_default_acknowledgement(stage: Stage, jobs: int, rounds: int, revision: str) -> Iterator[Row]:
    """Drain backlogs of plain tasks with tracking and Celery's defaults, as most applications do."""
    specs = [Spec("line", f"{NO_BROKER}_{EARLY}", revision=each) for each in dict.fromkeys(("", revision))]
    with waiting([*specs, *candidates("unfenced", EARLY)], stage, PROCESSES) as variants:
        turns = [Turn("base", fastest(variants[len(specs) :], jobs), jobs)]
        turns += [Turn(spec.revision or "ours", variant, jobs) for spec, variant in zip(specs, variants, strict=False)]
        measured = in_turn(turns, rounds)
    name = "A backlog of tracked tasks, default acknowledgement"
    yield Row(f"{name}: {RATE}", ratio(measured, "ours", "base"), published=True)
    if revision:
        yield Row(f"{name}: rate relative to {revision}", ratio(measured, "ours", revision))


def compare_late_acknowledgement(stage: Stage, jobs: int, rounds: int, revision: str) -> Iterator[Row]:
    """Drain backlogs of `acks_late` tasks beside plain Celery. Pair those and jobs with another revision, if any."""
    with waiting([Spec("tracked", NO_BROKER), *candidates("unfenced")], stage, PROCESSES) as (ours, *on_redis):
        measured = in_turn([Turn("base", fastest(on_redis, jobs), jobs), Turn("ours", ours, jobs)], rounds)
    yield Row(f"A backlog of tracked `acks_late` tasks: {RATE}", ratio(measured, "ours", "base"))
    for kind, name in (("tracked", "tracked `acks_late` tasks"), ("harness", "jobs")) if revision else ():
        specs = [Spec(kind, NO_BROKER), Spec(kind, NO_BROKER, revision=revision)]
        with waiting(specs, stage, PROCESSES) as (ours, earlier):
            measured = in_turn([Turn("ours", ours, jobs), Turn(revision, earlier, jobs)], rounds)
        yield Row(f"A backlog of {name}: rate relative to {revision}", ratio(measured, "ours", revision))


def compare_throughput(stage: Stage, jobs: int, rounds: int, peers: tuple[str, ...]) -> Iterator[Row]:
    """Send one-INSERT jobs one at a time to running workers, in paired rounds. `benchmarks.peers` drains backlogs."""
    specs = [Spec("recommended", f"{NO_BROKER}_{README}_{EARLY}"), *candidates("unfenced", README)]
    with waiting(specs, stage, PROCESSES) as (ours, *on_redis), ExitStack() as stack:
        contenders: dict[str, Contender] = {"base": fastest(on_redis, 2 * jobs), "jobs with the README's setup": ours}
        for name in peers:
            stack.callback((peer := Peer(name, stage, PROCESSES)).stop)
            peer.tune(jobs)
            contenders[f"{NAMES[name]} jobs"] = peer
        rates = [{name: one.send_and_work_off(jobs) for name, one in contenders.items()} for _ in range(rounds + 1)]
    for name in [*contenders][1:]:
        found = median([each[name] / each["base"] for each in rates[1:]])  # the first round warms up
        yield Row(f"Sending {name} one at a time and running them: {RATE}", found, published=True)


def compare_sending(stage: Stage, jobs: int, rounds: int) -> Iterator[Row]:
    """Time a producer of tracked tasks in paired rounds. No worker consumes."""
    ways: dict[str, Callable[[Task], object]] = {
        "Sending a `group`": lambda task: group(task.s(7, 50, 0.0) for _ in range(jobs)).delay(),
        DELAY: lambda task: [task.delay(7, 50, 0.0) for _ in range(jobs)],
    }

    def seconds(send: Callable[[Task], object], app: Celery) -> float:
        began = time.perf_counter()
        send(app.tasks[CREDITS[0]])
        return time.perf_counter() - began

    with create_app(f"sender_{NO_BROKER}") as ours, create_app("sender") as plain:
        install("tracked", ours)
        install("unfenced", plain)
        for name, send in ways.items():
            ratios = [seconds(send, plain) / seconds(send, ours) for _ in range(rounds + 1)]
            found = median(ratios[1:])  # the first round connects
            yield Row(f"{name}: {RATE}", found, published=name == DELAY)
    stage.sql.rows("TRUNCATE core.inbox")


def compare_latency(stage: Stage, rows: int, singles: int) -> Iterator[Row]:
    """Time single jobs from before the send until their commit, also beside rows that the worker must pass over."""
    with waiting([Spec("harness", NO_BROKER), Spec("unfenced")], stage, PROCESSES) as variants:
        service = variants[0].name

        def measure() -> str:
            ours, plain = latencies(variants, singles, 0.06).values()
            return f"{ours.p50 / plain.p50:.1f} ({1000 * ours.p50:.1f} ms and {1000 * plain.p50:.1f} ms)"

        yield Row(
            "Send to commit on an idle worker: median time relative to plain Celery on Redis", measure(), published=True
        )
        for name, queue, delay in (("for later", f"bench.{service}", 86_400), ("in another queue", "other", -3600)):
            stage.sql.rows(_FILL, service, f"{service}/{CREDITS[0]}", queue, delay, rows)
            stage.sql.rows("CHECKPOINT")
            stage.sql.rows("VACUUM ANALYZE core.inbox")
            yield Row(f"The same with {rows:,} rows waiting {name}", measure(), published=queue == "other")
            stage.sql.rows("TRUNCATE core.inbox")


@contextmanager
def start_fleet(stage: Stage, spec: Spec, size: int) -> Iterator[Fleet]:
    """Start workers of one process each, on one queue."""
    with ExitStack() as cleanup:
        fleet = Fleet(stage, spec.kind, workers := {})
        for name in (f"{spec.setup}{size}_{number}" for number in range(size)):
            command = [sys.executable, "-m", "celery", "-A", "benchmarks.apps.worker", "worker", "-l", "INFO", "-c1"]
            command += ["-n", f"{name}@bench", "--without-gossip", "--without-mingle"]
            env = spec.get_environment() | {"PGAPPNAME": name}
            workers[name] = ProcessTree(command, folder=ROOT, log=stage.folder / f"{name}.log", env=env)
            cleanup.callback(workers[name].kill_all)
            if len(workers) % WAVE == 0 or len(workers) == size:
                fleet.until(lambda: all(" ready." in fleet.log(name) for name in workers))
        yield fleet


def measure_stream(fleet: Fleet, spec: Spec, jobs: int) -> float:
    """Return PostgreSQL's CPU seconds per job of a steady stream, including the sends."""
    stage, app = fleet.stage, create_app(spec.name)
    install(spec.kind, app)
    stage.sql.rows("TRUNCATE bench.ledger")
    before, send_at, arrivals = used(family([stage.postgres.pid])), time.monotonic(), random.Random(0)
    for number in range(jobs):
        send_at += arrivals.expovariate(STREAM)  # a fixed interval could stay in phase with the workers' own timers
        time.sleep(max(0.0, send_at - time.monotonic()))
        app.tasks[CREDITS[0]].delay(account_id=number, points=50, sent=time.time())
    fleet.until(lambda: stage.sql.value("SELECT count(*) FROM bench.ledger") >= jobs)
    return (used(family([stage.postgres.pid])) - before) / jobs


def describe_idle(fleet: Fleet) -> str:
    """Describe the median idle worker, which is not one of the elected."""
    trips = fleet.count_round_trips(5.0)
    query = "SELECT count(*) FROM pg_stat_activity WHERE application_name = %s"
    connections = statistics.median_low(fleet.stage.sql.value(query, name) for name in fleet.workers)
    return f"{connections} and {statistics.median_low(trips[name] for name in fleet.workers) / 5:.1f}"


def compare_fleets(stage: Stage, size: int, jobs: int) -> Iterator[Row]:
    spec, costs = Spec("harness", NO_BROKER), []
    for workers in (2, size):
        with start_fleet(stage, spec, workers) as fleet:
            time.sleep(11)  # for the election, and for a heartbeat from which each worker learns of the others
            idle = describe_idle(fleet) if workers == size else ""
            measure_stream(fleet, spec, STREAM)
            costs.append(measure_stream(fleet, spec, jobs))
        stage.sql.rows("DELETE FROM core.workers")  # the next fleet need not wait for these leases
    name = f"PostgreSQL's CPU per job at {STREAM} jobs a second, {size} workers relative to 2"
    yield Row(
        name, f"{costs[1] / costs[0]:.2f} ({1000 * costs[1]:.1f} ms and {1000 * costs[0]:.1f} ms)", published=True
    )
    with start_fleet(stage, Spec("harness"), 5) as fleet:
        time.sleep(5)
        yield Row(
            "An idle, unelected worker's connections, and its statements per second",
            f"{idle} (on Redis: {describe_idle(fleet)})",
        )


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--only", multiple=True, type=click.Choice(PARTS), help="Repeatable.")
@click.option("--peer", "peers", multiple=True, type=click.Choice([*PEERS, "none"]), default=PEERS, help="Repeatable.")
@click.option("--jobs", type=click.IntRange(100, 100_000), default=800, show_default=True, help="Jobs per round.")
@click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True)
@click.option("--rows", type=click.IntRange(1, 10**7), default=10**5, show_default=True, help="Rows that wait.")
@click.option("--workers", type=click.IntRange(5, 100), default=20, show_default=True, help="The larger fleet.")
@click.option("--revision", default="", callback=resolve_revision, help="Also drain backlogs with this git revision.")
@results_option
def main(
    only: tuple[str, ...],
    peers: tuple[str, ...],
    jobs: int,
    rounds: int,
    rows: int,
    workers: int,
    revision: str,
    results: Path | None,
) -> None:
    recording = Recording("no-broker", results)
    with prepared("redis") as stage:
        recording.note_server(stage.sql)
        parts = {
            "default": compare_default_acknowledgement(stage, jobs, rounds, revision),
            "late": compare_late_acknowledgement(stage, jobs, rounds, revision),
            "throughput": compare_throughput(stage, jobs // 2, rounds, tuple(name for name in peers if name != "none")),
            "sending": compare_sending(stage, jobs // 3, rounds),
            "latency": compare_latency(stage, rows, min(jobs // 10, 60)),
            "fleet": compare_fleets(stage, workers, jobs // 3),
        }
        for part in only or parts:
            recording.add(row.build_figure() for row in parts[part])
    recording.finish()


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.no_broker")

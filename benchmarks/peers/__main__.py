"""`python -m benchmarks.peers`, what `make bench-peers` runs."""

import json
import os
import signal
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any

import click

from benchmarks.peers.accidents import effects
from benchmarks.peers.workers import COMMANDS, Peer, version
from benchmarks.pgbench import Pgbench
from benchmarks.processes import Spec
from benchmarks.report import machine
from benchmarks.rounds import Rounds, Turn, fastest, in_turn, ratio
from benchmarks.servers import prepared
from benchmarks.stats import Median, median
from benchmarks.variants import candidates, waiting
from harness.dev.process import ServiceError

RESULTS = Path(__file__).with_name("results.json")
#: Plain Celery, which all are compared with.
BASE = "unfenced"
PROCESSES = 2
CELERY = (BASE, "handwritten", "harness", "together", "lists", "batches")
#: These get their best prefetch multiplier. The harness keeps Celery's default.
TUNED = (BASE, "handwritten", "batches")
#: How many times as long the backlogs of some are: they are so fast that the others' would end at once.
LONGER = {"harness": 2, "together": 4, "lists": 4, "batches": 4, "pgbench": 4}

#: Whose version is told, and the package where it has another name.
OTHERS = {"batches", *COMMANDS}
PACKAGES = {"batches": "celery-batches"}


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--broker", type=click.Choice(["redis", "rabbitmq"]), default="rabbitmq", show_default=True)
@click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True)
@click.option("--jobs", type=click.IntRange(100, 100_000), default=1000, show_default=True, help="Of plain Celery.")
@click.option("--only", multiple=True, type=click.Choice([*CELERY, *COMMANDS]), help="Beside plain Celery; repeatable.")
@click.option("--accidents/--no-accidents", default=True, help="See what becomes of a job when something goes wrong.")
@click.option("--results", type=click.Path(dir_okay=False, path_type=Path), default=RESULTS, help="Where they go.")
def main(broker: str, rounds: int, jobs: int, only: tuple[str, ...], accidents: bool, results: Path) -> None:
    """Compare the harness with plain Celery, a hand-written fence and other job queues.

    Each has two worker processes and writes one row per job to the same PostgreSQL. The last line of output has the
    median throughput of each relative to plain Celery.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        found = measure(broker, rounds, jobs, {BASE, *(only or (*CELERY, *COMMANDS))}, accidents)
    except (ServiceError, RuntimeError) as error:
        click.echo(f"bench-peers: {error}", err=True)
        sys.exit(3)
    results.write_text(json.dumps(found, indent=2) + "\n")
    told = (f"{name}={one['ratio'][0]:.2f}" for name, one in found["contenders"].items())
    click.echo(f"bench-peers: {' '.join(told)}")


def measure(broker: str, rounds: int, jobs: int, names: set[str], accidents: bool) -> dict[str, Any]:
    """What goes to results.json. Everything that was started has ended when it returns or raises."""
    load = os.getloadavg()[0]
    celery = [name for name in CELERY if name in names]
    specs = [spec for kind in celery for spec in (candidates(kind) if kind in TUNED else [Spec(kind)])]
    with prepared(broker) as stage, waiting(specs, stage, PROCESSES) as workers, ExitStack() as stack:
        variants = {kind: fastest([one for one in workers if one.spec.kind == kind], jobs) for kind in celery}
        peers = []
        for name in [name for name in COMMANDS if name in names]:
            peers.append(Peer(name, stage, PROCESSES))
            stack.callback(peers[-1].stop)
        alone = Pgbench(stage)
        stack.callback(alone.stop)
        contenders = {**variants, **{one.name: one for one in (*peers, alone)}}
        turns = [Turn(name, one, jobs * LONGER.get(name, 1)) for name, one in contenders.items()]
        click.echo("Measuring throughput.", err=True)
        measured, ends = in_turn(turns, rounds), {}
        if accidents:
            click.echo("Injecting failures: about two minutes.", err=True)
            ends = effects([*variants.values(), *peers], stage.sql)
        server = str(stage.sql.value("SHOW server_version"))
    versions = {BASE: metadata.version("celery")} | {name: version(PACKAGES.get(name, name)) for name in OTHERS & names}
    return {
        "at": f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
        "machine": f"{machine()}; load {load:.1f} before the run",
        "servers": f"PostgreSQL {server}, {broker}",
        "rounds": rounds,
        "contenders": {
            turn.name: _shown(measured, turn.name)
            | {"effects": ends.get(turn.contender.name, {}), "version": versions.get(turn.name, "")}
            for turn in turns
        },
    }


def _shown(rounds: Rounds, name: str) -> dict[str, Any]:
    def three(value: Median) -> list[float]:
        return [round(number, 3) for number in (value.value, value.low, value.high)]

    rate = median([found[name].rate for found in rounds])
    cost = median([found[name].whole * 1e6 for found in rounds])
    thrift = median([found[BASE].whole / found[name].whole for found in rounds])
    return {
        "rate": three(rate),
        "ratio": three(ratio(rounds, name, BASE)),
        "microseconds": three(cost),
        "thrift": three(thrift),
    }


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.peers")

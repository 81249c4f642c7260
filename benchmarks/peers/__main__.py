"""The command behind `make bench NAME=peers`."""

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

from benchmarks.apps.common import EARLY, NO_BROKER, README
from benchmarks.peers.accidents import effects
from benchmarks.peers.figures import list_figures
from benchmarks.peers.workers import COMMANDS, Peer, version
from benchmarks.pgbench import Pgbench
from benchmarks.processes import Spec
from benchmarks.recording import Recording
from benchmarks.report import BROKERS
from benchmarks.rounds import ROUNDS_HELP, Rounds, Turn, choose_rounds, fastest, in_turn, ratio
from benchmarks.servers import prepared
from benchmarks.stats import Median, median
from benchmarks.variants import candidates, stop_all, waiting
from harness.dev.process import ServiceError

#: The baseline: plain Celery.
BASE = "unfenced"
PROCESSES = 2
CELERY = (BASE, "handwritten", "harness", "no-broker", "together", "lists", "batches")
#: The kinds of app whose names differ. The harness runs with `sessions=`, as the manual recommends.
KINDS = {"harness": "recommended", "no-broker": "recommended"}
#: The contenders whose figures the project's README quotes, and their baseline.
QUOTED = (BASE, "harness", "no-broker", "procrastinate", "pgqueuer")
#: These get their best prefetch multiplier. The harness keeps Celery's default.
TUNED = (BASE, "handwritten", "batches")
#: Backlog multipliers for contenders that would otherwise finish too quickly to measure. Plain Celery and the harness
#: get the same backlog as in the published throughput benchmark.
LONGER = dict.fromkeys((BASE, "harness", "no-broker"), 1.5)
LONGER |= dict.fromkeys(("together", "lists", "batches", "pgqueuer", "pgbench"), 4)

#: The contenders whose version is reported, and their package names where those differ.
OTHERS = {"batches", *COMMANDS}
PACKAGES = {"batches": "celery-batches"}

CONNECTIONS = "SELECT application_name, count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' GROUP BY 1"


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--broker", type=click.Choice([*BROKERS]), help="Use only this broker, and keep the other's results.")
@click.option("--rounds", type=click.IntRange(1, 100), help=ROUNDS_HELP)
@click.option("--jobs", type=click.IntRange(100, 100_000), default=1000, show_default=True, help="Jobs per round.")
@click.option("--only", multiple=True, type=click.Choice([*CELERY, *COMMANDS]), help="Queue to include. Repeatable.")
@click.option("--accidents/--no-accidents", default=True, help="Inject failures and count the effects.")
@click.option(
    "--results",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The page to update, such as benchmarks/RESULTS.md, or a .json file for the raw results.",
)
def main(
    broker: str | None, rounds: int | None, jobs: int, only: tuple[str, ...], accidents: bool, results: Path | None
) -> None:
    """Compare the harness with plain Celery, a hand-written fence and other job queues.

    Each has two worker processes and writes one row per job to the same PostgreSQL. A line of output per broker has
    the median throughput of each relative to plain Celery.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    raw = results if results and results.suffix == ".json" else None
    recording = Recording("peers", None if raw else results)
    machine = f"{recording.conditions['hardware']}; load {os.getloadavg()[0]:.1f} before the run"
    measured: dict[str, Any] = {}
    for name in [broker] if broker else BROKERS:
        try:
            found = measure(name, rounds, jobs, {BASE, *(only or (*CELERY, *COMMANDS))}, accidents)
        except (ServiceError, RuntimeError) as error:
            click.echo(f"bench-peers: {error}", err=True)
            sys.exit(3)
        recording.conditions["PostgreSQL"] = found["server"]
        measured[name] = found | {"machine": machine}
        if raw:
            earlier = json.loads(raw.read_text()) if raw.exists() else {}
            raw.write_text(json.dumps(earlier | measured, indent=2) + "\n")
    recording.add(list_figures({name: found["contenders"] for name, found in measured.items()}))
    recording.finish()
    for found in measured.values():
        ratios = (f"{kind}={one['ratio'][0]:.2f}" for kind, one in found["contenders"].items())
        click.echo(f"bench-peers: {' '.join(ratios)}")


def measure(broker: str, rounds: int | None, jobs: int, names: set[str], accidents: bool) -> dict[str, Any]:
    """Return one broker's results. All servers and workers are stopped before this returns or raises."""
    celery = {name: _list_specs(name) for name in CELERY if name in names}
    specs = [spec for each in celery.values() for spec in each]
    with prepared(broker) as stage, waiting(specs, stage, PROCESSES) as workers, ExitStack() as stack:
        variants = {name: fastest([one for one in workers if one.spec in celery[name]], jobs) for name in celery}
        stop_all([one for one in workers if one not in variants.values()])
        peers = []
        for name in [name for name in COMMANDS if name in names]:
            peers.append(Peer(name, stage, PROCESSES))
            stack.callback(peers[-1].stop)
            peers[-1].tune(jobs)
        alone = Pgbench(stage)
        stack.callback(alone.stop)
        contenders = {**variants, **{one.name: one for one in (*peers, alone)}}
        counts = {name: choose_rounds(rounds, is_quoted=name in QUOTED) for name in contenders}
        turns = [Turn(name, one, round(jobs * LONGER.get(name, 1)), counts[name]) for name, one in contenders.items()]
        click.echo("Measuring throughput.", err=True)
        measured, ends = in_turn(turns, counts[BASE]), {}
        click.echo(f"Open connections: {dict(stage.sql.rows(CONNECTIONS))}", err=True)
        if accidents:
            click.echo("Injecting failures: about two minutes.", err=True)
            ends = effects([*variants.values(), *peers], stage.sql)
        server = str(stage.sql.value("SHOW server_version"))
    versions = {BASE: metadata.version("celery")} | {name: version(PACKAGES.get(name, name)) for name in OTHERS & names}
    return {
        "at": f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
        "server": server,
        "servers": f"PostgreSQL {server}, {broker}",
        "contenders": {
            turn.name: _summarize(measured, turn.name)
            | {"effects": ends.get(turn.contender.name, {}), "version": versions.get(turn.name, "")}
            for turn in turns
        },
    }


def _list_specs(name: str) -> list[Spec]:
    """Return the configurations to try for a contender on Celery. All have the README's time limit."""
    kind = KINDS.get(name, name)
    if name in TUNED:
        return candidates(kind, README)
    return [Spec(kind, f"{NO_BROKER}_{README}_{EARLY}" if name == "no-broker" else README)]


def _summarize(rounds: Rounds, name: str) -> dict[str, Any]:
    def three(value: Median) -> list[float]:
        return [round(number, 3) for number in (value.value, value.low, value.high)]

    rounds = [found for found in rounds if name in found]
    rate = median([found[name].rate for found in rounds])
    cost = median([found[name].whole * 1e6 for found in rounds])
    thrift = median([found[BASE].whole / found[name].whole for found in rounds])
    return {
        "rounds": len(rounds),
        "rate": three(rate),
        "ratio": three(ratio(rounds, name, BASE)),
        "microseconds": three(cost),
        "thrift": three(thrift),
    }


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.peers")

"""The command behind `make bench`."""

import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from benchmarks import report
from benchmarks.processes import resolve_revision
from benchmarks.profiles import HEADLINE, PROFILES
from benchmarks.recording import Recording, results_option
from benchmarks.rounds import ROUNDS_HELP
from benchmarks.run import Plan, run
from harness.dev.process import ServiceError

QUICK = Plan(rounds=1, jobs=60, singles=10, prefetches=(4,))


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--broker", type=click.Choice([*report.BROKERS]), help="Use only this broker.")
@click.option("--profile", multiple=True, type=click.Choice([*PROFILES]), help="Run only this profile. Repeatable.")
@click.option("--headline", is_flag=True, help="Run only the headline profiles; about five minutes.")
@click.option("--rounds", type=click.IntRange(1, 100), help=ROUNDS_HELP)
@click.option("--jobs", type=click.IntRange(40, 100_000), help=f"Jobs per round [default: {Plan.jobs}].")
@click.option("--concurrency", type=click.IntRange(1, 64), default=2, show_default=True, help="Processes per worker.")
@click.option("--revision", default="", callback=resolve_revision, help="Also compare with this git revision.")
@click.option("--quick", is_flag=True, help="Smoke test: one round of 60 jobs.")
@click.option("--check", is_flag=True, help="Exit with status 1 if a profile misses its target.")
@results_option
def main(
    broker: str | None,
    profile: tuple[str, ...],
    headline: bool,
    rounds: int | None,
    jobs: int | None,
    concurrency: int,
    revision: str,
    quick: bool,
    check: bool,
    results: Path | None,
) -> None:
    """Compare jobs with plain Celery tasks under the same configuration.

    Starts its own PostgreSQL, brokers and workers. Exit status: 1 for a missed target with --check, 2 for invalid
    options, 3 if a server or worker fails.
    """
    names = tuple(name for name in PROFILES if name in ((*profile, *HEADLINE) if headline else profile or PROFILES))
    plan = QUICK if quick else Plan()
    plan = replace(plan, profiles=names, concurrency=concurrency, rounds=rounds or plan.rounds, jobs=jobs or plan.jobs)
    # Exit normally on SIGTERM, so that servers and workers are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    recording = Recording("throughput", results)
    in_peers = tuple(name for name in names if PROFILES[name].in_peers)
    runs = []
    try:
        for name in [broker] if broker else report.BROKERS:
            linked = in_peers if results and name == "redis" else ()
            one = run(replace(plan, broker=name, linked=linked, revision=revision), partial(click.echo, err=True))
            recording.conditions["PostgreSQL"] = one.server
            recording.add(report.list_figures(one))
            runs.append(one)
    except (ServiceError, RuntimeError) as error:
        click.echo(f"bench: {error}", err=True)
        sys.exit(3)
    finally:
        if runs:  # a broker that fails does not discard the other's figures
            recording.finish()
    for one in runs if revision else ():
        click.echo(f"{report.compare_revision(one)}\n")
    missed = [line for one in runs for line in report.missed(one)]
    for line in missed:
        click.echo(f"missed: {line}")
    click.echo(report.last_line(runs))
    sys.exit(1 if check and missed else 0)


if __name__ == "__main__":
    main(prog_name="python -m benchmarks")

"""The command behind `make bench NAME=stalls`."""

import os
import signal
import sys
from datetime import UTC, datetime
from pathlib import Path

import click

from benchmarks.relay.stage import staged
from benchmarks.report import BROKERS, machine
from benchmarks.stalls.cases import CASES, Figure
from harness.dev.process import ServiceError

RESULTS = Path(__file__).parents[1] / "STALLS.md"


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("cases", nargs=-1, type=click.Choice([*CASES]))
@click.option("--broker", type=click.Choice([*BROKERS]), default="redis", show_default=True)
@click.option(
    "--scale", type=click.FloatRange(0.001, 10), default=1.0, show_default=True, help="Multiply the numbers of rows."
)
@click.option(
    "--results",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Output file [default: benchmarks/STALLS.md for all cases at full scale, otherwise none].",
)
def main(cases: tuple[str, ...], broker: str, scale: float, results: Path | None) -> None:
    """Measure how long due jobs wait behind many tenants, a backlog, a fan-out, a lock and a long snapshot.

    Starts its own servers and workers. Exit status: 1 for a missed target, 2 for invalid options, 3 if a server or
    worker fails.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    load, figures = os.getloadavg()[0], list[Figure]()
    try:
        with staged(broker) as stage:
            for name in cases or CASES:
                stage.clear()
                for figure in CASES[name](stage, scale):
                    click.echo(_row(figure), err=True)
                    figures.append(figure)
    except (ServiceError, RuntimeError) as error:
        click.echo(f"bench-stalls: {error}", err=True)
        sys.exit(3)
    if target := results or (RESULTS if scale == 1 and not cases else None):
        target.write_text(_page(figures, broker, load))
        click.echo(f"written to {os.path.relpath(target)}")
    for figure in figures:
        if not figure.met:
            click.echo(f"missed: {figure.title}")
    click.echo(f"stalls: {' '.join(f'{figure.name}={figure.under:.3f}' for figure in figures)}")
    sys.exit(0 if all(figure.met for figure in figures) else 1)


def _row(figure: Figure) -> str:
    return f"| {figure.title} | {figure.without:.3f} | {figure.under:.3f} | {figure.under / figure.without:.1f} |"


def _page(figures: list[Figure], broker: str, load: float) -> str:
    rows = "\n".join(map(_row, figures))
    return f"""# Jobs behind other work

Written by `make bench NAME=stalls` on {datetime.now(UTC):%Y-%m-%d}, with {BROKERS[broker]} and one worker.
{machine()}; load {load:.1f} before the run. [The cases](stalls/cases.py) describe each load.

| measure | without the load | with it | ratio |
| --- | --- | --- | --- |
{rows}
"""


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.stalls")

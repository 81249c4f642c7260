"""The command behind `make bench NAME=relay`."""

import os
import signal
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import click
from rich.console import Console
from rich.markdown import Markdown

from benchmarks.relay.figures import Figures, Sizes, figures
from benchmarks.relay.stage import staged
from harness.dev.process import ServiceError
from tests.rigs.rabbitmq import INSTALL_HINT, find_server

RESULTS = Path(__file__).parents[1] / "RELAY.md"


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--broker",
    "brokers",
    type=click.Choice(["redis", "rabbitmq"]),
    multiple=True,
    help="Broker to use. Repeatable.  [default: redis, and rabbitmq where it is installed]",
)
@click.option("--rows", type=click.IntRange(200), default=20_000, show_default=True, help="Rows to send.")
@click.option("--waiting", type=click.IntRange(50_000), default=1_000_000, show_default=True, help="Backlog size.")
@click.option("--singles", type=click.IntRange(10), default=200, show_default=True, help="Jobs for each latency.")
@click.option("--results", type=click.Path(dir_okay=False, path_type=Path), help="Output file.")
def main(brokers: tuple[str, ...], rows: int, waiting: int, singles: int, results: Path | None) -> None:
    """Measure the relay's latency and throughput.

    Each latency is measured with NOTIFY and with polling only. Starts its own servers and takes about six minutes per
    broker. The last line has an idle worker's latency and the rows per second, each for the slower broker.

    Exit status: 0; 2 for invalid options; 3 if a server, a worker or the relay fails.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    console = Console(stderr=True)

    def progress(what: str) -> None:
        console.print(what, highlight=False)

    if not brokers:
        brokers = ("redis", "rabbitmq") if find_server() else ("redis",)
        if len(brokers) == 1:
            progress(f"redis only: {INSTALL_HINT}")
    try:
        found = [_figures(broker, Sizes(rows, waiting, singles), progress) for broker in brokers]
    except (ServiceError, RuntimeError) as error:
        console.print(f"bench-relay: {error}", style="red", markup=False)
        sys.exit(3)
    page = _page(found)
    Console().print(Markdown(page))
    if results is not None:
        results.write_text(page)
        click.echo(f"written to {os.path.relpath(results)}")
    p50, p99, rate = zip(*(one.last_line for one in found), strict=True)
    click.echo(f"relay: p50_ms={max(p50):.1f} p99_ms={max(p99):.1f} rows_per_s={min(rate):.0f}")


def _figures(broker: str, sizes: Sizes, progress: Callable[[str], None]) -> Figures:
    with staged(broker) as stage:
        return figures(stage, broker, sizes, progress)


def _page(found: list[Figures]) -> str:
    head = f"""\
# Relay benchmark results

Written by `make bench NAME=relay`, {datetime.now(UTC):%Y-%m-%d %H:%M} UTC, on {os.cpu_count()} cores, \
load at the end {os.getloadavg()[0]:.1f}.
"""
    return "\n".join([head, *(one.page() for one in found)])


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.relay")

"""Measure how long the console's pages take for 20 users at once: `python -m benchmarks.console`."""

import tempfile
from collections import defaultdict
from contextlib import closing
from pathlib import Path

import click

from benchmarks.page import Figure
from benchmarks.recording import Recording, results_option
from benchmarks.servers import Sql
from benchmarks.stats import quantile
from tests.campaigns.console.load import USERS, Load, fill
from tests.rigs.dead_letters import Place
from tests.rigs.servers import Servers, end_on_sigterm

#: The kind of each page, by the start of its path. The first match applies.
KINDS = {
    "/api/": "HTTP API",
    "/causes": "Causes",
    "/dead-letters?q=": "Search of errors",
    "/dead-letters": "Dead letters",
    "/jobs?id=": "Search for an ID",
    "/runs?id=": "Search for an ID",
    "/jobs": "Waiting jobs",
    "/runs": "Run history",
    "/trends": "Trends",
}
COLUMNS = {"Median, ms": 0.5, "95th percentile, ms": 0.95}


def build_figures(times: dict[str, list[float]], rows: int) -> list[Figure]:
    """Summarise the seconds that each page took, by its kind."""
    by_kind: dict[str, list[float]] = defaultdict(list)
    for page, seconds in sorted(times.items()):
        other = "Overview" if page == "/" else "Other pages"
        by_kind[next((kind for start, kind in KINDS.items() if page.startswith(start)), other)] += seconds
    by_kind["All pages"] = [each for seconds in times.values() for each in seconds]
    table = f"{USERS} users, {rows:,} dead letters and as many waiting jobs"
    return [
        Figure(table, kind, column, f"{1000 * quantile(seconds, share):,.0f}")
        for kind, seconds in by_kind.items()
        for column, share in COLUMNS.items()
    ]


@click.command(context_settings={"help_option_names": ["-h", "--help"]}, help=__doc__)
@click.option("--rows", type=click.IntRange(1000), default=200_000, show_default=True, help="Of each large table.")
@click.option("--seconds", type=click.IntRange(1), default=90, show_default=True, help="The duration of the load.")
@results_option
def main(rows: int, seconds: int, results: Path | None) -> None:
    end_on_sigterm()
    recording = Recording("console", results, rounds=1)
    with closing(Servers()) as servers, tempfile.TemporaryDirectory() as folder:
        place = Place(servers.databases().make())
        try:
            with closing(Sql(place.url)) as sql:
                recording.note_server(sql)
            fill(place, rows, rows)
            recording.add(build_figures(Load(place, Path(folder), servers.redis_url()).pages(seconds), rows))
        finally:
            place.database.dispose()
    recording.finish()


if __name__ == "__main__":
    main()

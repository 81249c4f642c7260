"""Record a benchmark's figures in results.json, and rewrite RESULTS.md from it.

A run replaces only the figures that it measured. The page has one line of conditions, so a run on another machine or
with other versions discards all earlier figures.
"""

import json
import os
import platform
import shlex
import sys
from collections.abc import Iterable
from dataclasses import asdict, replace
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

import click

from benchmarks.page import Figure, Record, render_page, render_tables
from benchmarks.servers import Sql
from harness import __version__

RESULTS = Path(__file__).with_name("RESULTS.md")
RESULTS_HELP = "The page to update, such as benchmarks/RESULTS.md. Without it, the figures are only printed."
results_option = click.option("--results", type=click.Path(dir_okay=False, path_type=Path), help=RESULTS_HELP)
_PACKAGES = ("Celery", "kombu", "SQLAlchemy", "sentry-sdk", "Django")


class Recording:
    """The figures of one run of a benchmark. Create it before measuring, because it notes the machine's load.

    Args:
        name: The benchmark's key in `SECTIONS`.
        page: The page to update, or None to only print the figures.
        rounds: The number of rounds behind each figure that does not give its own in `Figure.details`.
    """

    def __init__(self, name: str, page: Path | None, rounds: int | None = None) -> None:
        self.name = name
        self.page = page
        self.conditions = read_conditions()
        self._figures: list[Figure] = []
        self._details = {
            "date": f"{datetime.now(UTC):%Y-%m-%d}",
            "load": round(os.getloadavg()[0], 1),
            "arguments": _describe_arguments(sys.argv[1:]),
        }
        if rounds is not None:
            self._details["rounds"] = rounds

    def note_server(self, sql: Sql) -> None:
        """Add PostgreSQL's version to the conditions."""
        self.conditions["PostgreSQL"] = str(sql.value("SHOW server_version"))

    def add(self, figures: Iterable[Figure]) -> None:
        """Keep the figures, and report each on standard error as it arrives."""
        for figure in figures:
            click.echo(f"{figure.row} ({figure.column}): {figure.value}", err=True)
            self._figures.append(replace(figure, details=self._details | figure.details))

    def finish(self) -> None:
        """Print all figures, and update the page if there is one."""
        click.echo(f"{render_tables(self._figures)}\n")
        if self.page is None:
            return
        record = read_record(self.page)
        if changed := [name for name, value in record.conditions.items() if self.conditions.get(name, value) != value]:
            click.echo(f"Discarding the earlier figures, because these differ: {', '.join(changed)}.", err=True)
            record = Record()
        record.conditions |= self.conditions
        earlier = record.figures.get(self.name, [])
        if {figure.cell for figure in earlier} <= {figure.cell for figure in self._figures}:
            earlier = []  # a full run decides the order of the rows
        cells = {figure.cell: figure for figure in (*earlier, *self._figures)}
        record.figures[self.name] = list(cells.values())
        write_record(record, self.page)
        click.echo(f"written to {os.path.relpath(self.page)}")


def read_conditions() -> dict[str, str]:
    """Return the machine and the installed versions."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return {
        "harness": __version__,
        "hardware": f"({os.cpu_count()} cores, {platform.machine()}, {memory:.0f} GiB, {platform.system()})",
        "Python": platform.python_version(),
        **{name: version(name) for name in _PACKAGES},
    }


def read_record(page: Path) -> Record:
    """Return the record beside `page`, or an empty one."""
    path = _get_record_path(page)
    stored = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    figures = {name: [Figure(**fields) for fields in section] for name, section in stored.get("figures", {}).items()}
    return Record(stored.get("conditions", {}), figures)


def write_record(record: Record, page: Path) -> None:
    """Write `page`, and the record beside it."""
    page.parent.mkdir(parents=True, exist_ok=True)
    _get_record_path(page).write_text(json.dumps(asdict(record), indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    page.write_text(render_page(record), encoding="utf-8")


def _get_record_path(page: Path) -> Path:
    return page.with_name(f"{page.stem.lower()}.json")


def _describe_arguments(words: list[str]) -> str:
    """Return the arguments without `--results`, whose path means nothing on another machine."""
    pairs = zip(["", *words], words, strict=False)
    return shlex.join(word for previous, word in pairs if previous != "--results" and not word.startswith("--results"))

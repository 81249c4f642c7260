"""Render a record of figures as RESULTS.md."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from benchmarks.sections import PUBLISHED, SECTIONS


@dataclass(frozen=True)
class Figure:
    """One cell of a table.

    Attributes:
        table: The heading of the table's first column.
        published: Whether the page shows it. Every figure is printed and recorded.
        details: What only the record keeps, such as the number of rounds and the date and arguments of the run.
    """

    table: str
    row: str
    column: str
    value: str
    published: bool = True
    details: dict[str, Any] = field(default_factory=dict)

    @property
    def cell(self) -> tuple[str, str, str]:
        return self.table, self.row, self.column


@dataclass
class Record:
    """The figures of each benchmark, and the machine and versions on which all of them were measured."""

    conditions: dict[str, str] = field(default_factory=dict)
    figures: dict[str, list[Figure]] = field(default_factory=dict)


def render_page(record: Record) -> str:
    """Return the page. A published benchmark without figures gets only its command."""
    parts = [
        "# Benchmark results",
        f"Measured with {', '.join(f'{name} {value}' for name, value in record.conditions.items())}.",
        "`make bench NAME=all` writes this page. A ratio is the median of paired rounds, and a dash was not measured.\n"
        "Brackets hold the range of the rounds, or with nine rounds or more a 95% confidence interval.\n"
        "[results.json](results.json) has each figure's rounds and arguments. See also [the methods](README.md) and\n"
        "[the known costs](../docs/explanation/performance.md#known-costs).",
    ]
    for name, section in SECTIONS.items():
        heading = f"## {section.title}"
        if figures := [figure for figure in record.figures.get(name, ()) if figure.published]:
            parts += [
                heading,
                f"{section.introduction}\nTo measure this, run `make bench NAME={name}`.",
                render_tables(figures),
            ]
        elif name in PUBLISHED:
            parts += [heading, f"Not measured on this release. Run `make bench NAME={name}`."]
    return "\n\n".join(parts) + "\n"


def render_tables(figures: Iterable[Figure]) -> str:
    """Arrange figures in tables. Tables, rows and columns keep the order in which they first appear."""
    tables: dict[str, dict[str, dict[str, str]]] = {}
    for figure in figures:
        tables.setdefault(figure.table, {}).setdefault(figure.row, {})[figure.column] = figure.value
    rendered = []
    for title, rows in tables.items():
        columns = dict.fromkeys(column for cells in rows.values() for column in cells)
        lines = ([row, *(cells.get(column, "-") for column in columns)] for row, cells in rows.items())
        rendered.append(render_table([title, *columns], lines))
    return "\n\n".join(rendered)


def render_table(head: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    heading, *lines = (f"| {' | '.join(cells)} |" for cells in (head, *rows))
    return "\n".join([heading, "|---" * len(head) + "|", *lines])

"""Print text, tables and JSON."""

import json
import shutil
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any

import click

from harness.core import text as core_text
from harness.core.quoting import escape, quote_positional
from harness.core.text import with_app

#: Indentation of an entry's detail lines.
INDENT = "    "


def echo(text: str = "") -> None:
    """Print text, escaping control characters other than line breaks and tabs."""
    click.echo(with_app(sanitize(text)))


def write_line(text: str = "") -> None:
    """Print exactly one line, so that a line break in an ID, name or note cannot forge output."""
    echo(escape(text))


def write_json(value: Any) -> None:
    """Print JSON, with times in ISO 8601 and bytes in hexadecimal."""
    click.echo(
        json.dumps(value, indent=2, default=lambda one: one.hex() if isinstance(one, bytes) else one.isoformat())
    )


def width(otherwise: int = 160) -> int:
    """Return the terminal width, or `otherwise` if output is redirected."""
    return shutil.get_terminal_size((otherwise, 0)).columns


def sanitize(text: str) -> str:
    """Escape terminal control characters in untrusted text."""
    return escape(text, keep="\n\t")


def one_line(text: str, max_length: int = 80) -> str:
    """Truncate `text` to one line."""
    flat = " ".join(sanitize(text).split())
    return flat if len(flat) <= max_length else flat[: max(max_length, 1) - 1] + "…"


def format_time(value: datetime | None) -> str:
    """Format a time to the second, with its offset."""
    return "" if value is None else value.isoformat(sep=" ", timespec="seconds")


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun. Thousands are not grouped, so that the count can be passed to `--expect`."""
    return core_text.pluralize(count, noun, separator="")


def job_command(job_id: str) -> str:
    """Return the command line that shows a job."""
    return f"celery -A yourapp harness job {quote_positional(job_id)}"


def write_entries(head: Sequence[str], rows: Iterable[tuple[Sequence[str], str | Sequence[str]]]) -> None:
    """Print a table in which each row is followed by detail lines.

    A heading that starts with `>` is right-aligned. A detail string is truncated to the terminal width; a list of lines
    is printed whole.
    """
    made = [([" ".join(escape(value).split()) for value in values], detail) for values, detail in rows]
    names = [name.removeprefix(">") for name in head]
    widths = [max(len(row[i]) for row in [names, *(values for values, _ in made)]) for i in range(len(head))]

    def format_row(values: Sequence[str]) -> str:
        cells = [v.rjust(w) if name[0] == ">" else v.ljust(w) for v, w, name in zip(values, widths, head, strict=True)]
        return "  ".join(cells).rstrip()

    echo(format_row(names))
    for values, detail in made:
        echo(format_row(values))
        for text in [one_line(detail, width() - len(INDENT))] if isinstance(detail, str) else detail:
            write_line(INDENT + text)

"""Report the values that select nothing, for the commands that change existing records.

A value is never cleaned up, because an ID may contain any character.
"""

from collections.abc import Iterable

import click

from harness.ops.cli.terminal import USAGE, fail


def is_damaged(value: object) -> bool:
    """Return whether a value has what files and spreadsheets add: an invisible character, or a comma at either end."""
    return isinstance(value, str) and (not value.isprintable() or value.strip() != value.strip().strip(","))


def reject_damaged(unmatched: Iterable[object]) -> None:
    """End the command if any of the values that match nothing is damaged. Call it before changing anything."""
    values = list(unmatched)
    if any(map(is_damaged, values)):
        fail(f"Nothing matches {_join(values)}. Remove the invisible characters or commas. Nothing was done.", USAGE)


def report_unmatched(unmatched: Iterable[object]) -> None:
    """Name the values that matched nothing on standard error. One that is None was not given."""
    if text := _join(unmatched):
        click.echo(f"Nothing matches {text}.", err=True)


def check_unmatched(*unmatched: object) -> None:
    """Reject or name the values of a selection that is empty."""
    reject_damaged(unmatched)
    report_unmatched(unmatched)


def warn_if_damaged(value: str | None) -> None:
    """Warn about the name in a new record, which may be meant for jobs that do not exist yet."""
    if is_damaged(value):
        click.echo(f"Warning: {value!r} has an invisible character or a comma, and only matches itself.", err=True)


def _join(values: Iterable[object]) -> str:
    return ", ".join(repr(value) for value in dict.fromkeys(values) if value is not None)

"""Describe a cause for `dead-letters causes`."""

from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from harness.core.durations import format_duration
from harness.core.quoting import quote
from harness.core.text import short_type
from harness.failures.reasons import SELDOM_REPLAYED, UNSTORABLE_KEY, get_replay_flags
from harness.ops.cli.letters.show import command
from harness.ops.cli.terminal import INDENT, one_line, pluralize, width
from harness.ops.letters.cause_queries import Cause
from harness.ops.letters.messages import MessageSummary


def cause_json(cause: Cause, messages: MessageSummary) -> dict[str, Any]:
    """Return a cause with the keys of the command's JSON."""
    values = asdict(cause)
    named = {"count": cause.pending, "first": values.pop("first_at"), "last": values.pop("died_at")}
    return named | {"message": values.pop("error_message"), "messages": asdict(messages)} | values


def describe_cause(cause: Cause, messages: MessageSummary, tenant: str | None) -> tuple[Sequence[str], Sequence[str]]:
    """Return a cause's row, and the lines below it."""
    since = format_duration((datetime.now(UTC) - cause.first_at).total_seconds()) if cause.first_at else ""
    lines = [_fit(f"{short_type(cause.error_type)}: {cause.error_message}")]
    if messages.is_mixed:
        lines += _list_messages(messages)
    if cause.retries:
        lines.append(one_line(cause.retries.describe(), 400))
    if cause.pending:
        lines.append(_suggest(cause, tenant))
    return (str(cause.pending), since, cause.reason, cause.task), lines


def _list_messages(messages: MessageSummary) -> list[str]:
    sample = f", in a sample of {pluralize(messages.counted, 'dead letter')}" if messages.is_sample else ""
    counts = [(each.count, each.message) for each in messages.common]
    counts += [(messages.others, "other messages")] if messages.others else []
    rows = [f"{count:>5}  {_fit(message, 7)}" for count, message in counts]
    return [f"most common messages{sample}; to select one, add --error and a part of it:", *rows]


def _suggest(cause: Cause, tenant: str | None) -> str:
    if cause.reason in SELDOM_REPLAYED or cause.error_message.startswith(UNSTORABLE_KEY):  # these need a review
        return command(f"show {cause.newest}").strip()
    which = f"--task {quote(cause.task)} --reason {cause.reason} --fingerprint {quote(cause.fingerprint)}"
    which += "" if tenant is None else f" --tenant {quote(tenant)}"
    return command(f"replay {which}{get_replay_flags(cause.reason)} --expect {cause.pending}").strip()


def _fit(text: str, taken: int = 0) -> str:
    return one_line(text, width() - len(INDENT) - taken)

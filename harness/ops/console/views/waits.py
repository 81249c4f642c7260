"""Describe what a job waits for."""

from typing import Any, NamedTuple

from harness.core.durations import format_duration
from harness.ops.console.format import number, truncate
from harness.outcomes.state import WAIT_NAMES, Wait
from harness.store.waiting import MAX_COUNTED


class Label(NamedTuple):
    """The name of a kind of wait, its explanation, and whether it is a problem."""

    name: str
    more: str
    is_bad: bool = False


LABELS = {
    Wait.attempt: Label("Retrying", "an earlier attempt failed"),
    Wait.ready: Label("Not ready", "the handler raised NotReady"),
    Wait.time: Label("Scheduled", "with an ETA or countdown"),
    Wait.sender: Label("Uncommitted", "the transaction that sent it is still open"),
    Wait.turn: Label("Ordered", "behind another job with the same key"),
    Wait.lease: Label("Limited", "waiting for a lock, a limit or a unique key"),
    Wait.pause: Label("Paused", ""),
    Wait.worker: Label("In flight", "published, and not known to be running"),
    Wait.relay: Label("Due", "not yet sent to a worker", True),
    Wait.broker: Label("Stuck", "the broker does not accept the message", True),
}


def format_count(*counts: int) -> str:
    """Format a sum of counts, any of which may have stopped at `MAX_COUNTED`."""
    return number(sum(counts)) + ("+" if max(counts, default=0) >= MAX_COUNTED else "")


def get_error(row: dict[str, Any]) -> str:
    """Return a waiting job's last error. Without `view_payload` that is only its type."""
    return ": ".join(filter(None, (row.get("error_type"), row.get("error_message"))))


def describe_waiting(row: dict[str, Any]) -> dict[str, Any]:
    """Return a waiting job's row in a list."""
    when = "now" if row["due_in"] <= 0 else f"in {format_duration(row['due_in'])}"
    if row["running"] or row["kind"] == Wait.worker:
        when = "running" if row["running"] else "sent"
    is_stuck = row["kind"] == Wait.broker
    return row | {
        "label": LABELS[row["kind"]],
        "place": f"{'running' if row['running'] else WAIT_NAMES[row['kind']].group} in {row['queue']}",
        "next": row["waits_for"] or when,
        "seen": row["attempts"],
        "attempts": number(row["attempts"]),
        "error": truncate((is_stuck and row["relay_error"]) or get_error(row), 240),
    }

"""Format the results as text, Markdown or JSON."""

from __future__ import annotations

import json
import platform
from collections.abc import Sequence
from datetime import UTC, datetime
from importlib.metadata import version

from rich.table import Table

from tests.campaigns.failures.count import Row

COLUMNS = ("sent", "effects", "letters", "waiting", "dropped", "lost", "doubled", "deliveries")
Pair = tuple[Row | None, Row | None]


def pairs(rows: Sequence[Row]) -> list[Pair]:
    """Pair the harness and plain Celery rows of each case and broker, ordered by failure mode."""
    found: dict[tuple[int, str, str], dict[str, Row]] = {}
    for row in rows:
        found.setdefault((row.case.way, row.case.name, row.broker), {})[row.side] = row
    return [(both.get("harness"), both.get("plain")) for _, both in sorted(found.items())]


def last_line(rows: Sequence[Row]) -> str:
    ours = [row for row in rows if row.side == "harness"]
    lost, doubled = sum(row.lost for row in ours), sum(row.doubled for row in ours)
    return (
        f"cases: {len(ours)} lost: {lost} doubled: {doubled} without evidence: {sum(r.without_evidence for r in ours)}"
    )


def plain_line(rows: Sequence[Row]) -> str:
    """Count cases rather than jobs, because the number of jobs in a case is arbitrary."""
    plain = [row for row in rows if row.side == "plain" and not row.fault]
    lost, doubled, dropped = (sum(bool(getattr(row, name)) for row in plain) for name in ("lost", "doubled", "dropped"))
    return f"plain Celery: cases: {len(plain)} with a job lost: {lost} doubled: {doubled} dropped: {dropped}"


def faults(rows: Sequence[Row]) -> list[str]:
    """Describe the unexpected harness results, and the cases that could not run on either side."""
    bad = [row for row in rows if row.fault or (row.side == "harness" and row.bad)]
    return [f"{row.case.name} ({row.side}, {row.broker}): {row.fault or numbers(row)}" for row in bad]


def numbers(row: Row) -> str:
    return f"lost {row.lost}, doubled {row.doubled}, without evidence {row.without_evidence}"


def for_terminal(rows: Sequence[Row]) -> Table:
    table = Table(title="harness | plain Celery", title_justify="left")
    for name in ("way", "case", "broker"):
        table.add_column(name, overflow="fold")
    for name in COLUMNS:
        table.add_column("dead letters" if name == "letters" else name, justify="right")
    for ours, plain in pairs(rows):
        some = ours or plain
        assert some is not None
        bad = ours is not None and ours.bad
        table.add_row(
            str(some.case.way), some.case.name, some.broker, *_cells(ours, plain), style="red" if bad else None
        )
    return table


def _cells(ours: Row | None, plain: Row | None) -> list[str]:
    return [" | ".join("–" if row is None else _cell(row, name) for row in (ours, plain)) for name in COLUMNS]


def _cell(row: Row, name: str) -> str:
    value = getattr(row, name)
    return f"{value}" + ("†" if name == "deliveries" and row.side == "plain" and row.worker_ended else "")


def markdown(rows: Sequence[Row]) -> str:
    both = pairs(rows)
    head = f"""# Failure lab

Written by `make campaign NAME=failures` on {datetime.now(UTC):%Y-%m-%d}
with Celery {version("celery")}, kombu {version("kombu")}
and Python {platform.python_version()}. Each cell shows the harness, then plain Celery.

    harness: {last_line(rows)}
    {plain_line(rows)}

Plain Celery runs with `task_acks_late`, `task_reject_on_worker_lost`, prefetch 1, publisher confirms and
`pool_pre_ping`. Like the harness, it makes five attempts and retries a database outage for 30 seconds. The handlers
are not idempotent. In way 15 and for the undeclared queue, the harness sends with `enqueue` and Celery has no outbox.
The cases were chosen to break things: the counts say nothing about how often that happens.

| column | meaning |
|---|---|
| effects | Rows that handlers committed |
| letters | Dead letters |
| waiting | Jobs still in the inbox or, for Celery, in the broker, including those redelivered endlessly |
| dropped | Jobs that neither side completes (always failing, malformed, revoked) and whose message Celery discards |
| lost | Jobs that should have completed, and have no effect, dead letter or message. Celery may have logged them |
| doubled | Effects beyond a job's first |
| deliveries | Messages received, including retries. † means that the worker exited |
"""
    lines = [head]
    way = None
    for ours, other in both:
        some = ours or other
        assert some is not None
        if some.case.way != way:
            way = some.case.way
            lines += [
                f"\n## Way {way}\n",
                _line("case", "what goes wrong", "broker", *COLUMNS),
                _line(*["---"] * 3, *["---:"] * len(COLUMNS)),
            ]
        lines.append(
            _line(
                some.case.name,
                some.case.description,
                some.broker,
                *(cell.replace("|", "\\|") for cell in _cells(ours, other)),
            )
        )
    return "\n".join(lines) + "\n"


def _line(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def as_json(rows: Sequence[Row]) -> str:
    names = (*COLUMNS, "without_evidence", "worker_ended", "fault", "reasons")
    return json.dumps(
        {
            "rows": [
                {"case": r.case.name, "way": r.case.way, "said": r.case.description, "broker": r.broker, "side": r.side}
                | {name: getattr(r, name) for name in names}
                | {"seconds": round(r.seconds, 1)}
                for r in rows
            ],
            "plain_line": plain_line(rows),
            "last_line": last_line(rows),
            "not_as_expected": faults(rows),
        },
        indent=1,
    )

"""Check the history against the tables, Jepsen-style: every acknowledged job must appear exactly once."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from tests.campaigns.soak.history import Entry, History, SendResult
from tests.rigs.workers import State

#: The stored state of every job, in one snapshot.
ALL = """
SELECT job_id, coalesce(effects, 0) AS effects, f.state, coalesce(open, 0) AS open, reason,
    i.job_id IS NOT NULL AS waits, o.job_id IS NOT NULL AS ordered, coalesce(calls, 0) AS calls,
    coalesce(replays, 0) AS replays
FROM (SELECT job_id, count(*) AS effects FROM ledger GROUP BY job_id) l
FULL JOIN (SELECT job_id, state FROM core.processed_jobs) f USING (job_id)
FULL JOIN (SELECT job_id, count(*) FILTER (WHERE resolved_at IS NULL) AS open, max(reason) AS reason,
               sum(replays) AS replays
           FROM core.dead_letters GROUP BY job_id) d USING (job_id)
FULL JOIN (SELECT job_id FROM core.inbox) i USING (job_id)
FULL JOIN (SELECT job_id FROM orders) o USING (job_id)
FULL JOIN (SELECT job_id, count(*) AS calls FROM calls GROUP BY job_id) c USING (job_id)
"""
#: Runs that started before an earlier job with the same key had finished.
OUT_OF_ORDER = """
SELECT r.key, r.number, array(
    SELECT o.number FROM orders o WHERE o.key = r.key AND o.number < r.number AND o.number <> ALL (r.over) ORDER BY 1
) AS before FROM order_runs r
WHERE EXISTS (SELECT FROM orders o WHERE o.key = r.key AND o.number < r.number AND o.number <> ALL (r.over))
ORDER BY r.id
"""


@dataclass
class Findings:
    """A soak's findings. Each list describes the affected jobs.

    `jobs` counts those that were or may have been accepted. Rejected and rolled-back jobs are checked too.
    """

    jobs: int = 0
    lost: list[str] = field(default_factory=list)
    doubled: list[str] = field(default_factory=list)
    stuck: list[str] = field(default_factory=list)
    #: Runs that started out of order.
    violations: list[str] = field(default_factory=list)
    #: Jobs that could have succeeded but became dead letters, by reason.
    given_up: Counter[str] = field(default_factory=Counter)
    ends: Counter[str] = field(default_factory=Counter)

    @property
    def good(self) -> bool:
        return not (self.lost or self.doubled or self.stuck or self.violations)


def unsettled(history: History, state: State) -> list[str]:
    """Return the jobs that have yet to finish."""
    rows = {row.job_id: row for row in state.sql(ALL)}
    open_ = [job for job, row in rows.items() if row.waits or row.state == "waiting"]
    return open_ + [
        one.job for one in history.entries.values() if _must_exist(one, rows) and not _has_outcome(rows.get(one.job))
    ]


def check(history: History, state: State) -> Findings:
    """Compare the history with the tables, once all work has stopped."""
    rows = {row.job_id: row for row in state.sql(ALL)}
    taken = [entry for entry in history.entries.values() if entry.answer is not SendResult.refused]
    findings = Findings(jobs=len(taken))
    for entry in history.entries.values():
        _check_job(entry, rows, findings)
    for job in rows.keys() - history.entries.keys():
        findings.doubled.append(f"{job}: never sent: {_describe(rows[job])}")
    findings.violations = [
        f"{row.key}: number {row.number} ran before {', '.join(map(str, row.before))} had ended"
        for row in state.sql(OUT_OF_ORDER)
    ]
    return findings


def _check_job(entry: Entry, rows: dict[str, Any], findings: Findings) -> None:
    row = rows.get(entry.job)
    description = f"{entry.job} ({entry.kind.name}, {entry.answer}): {_describe(row)}"
    if row is None or not _has_outcome(row):
        if row is not None and (row.state is not None or row.waits):
            findings.stuck.append(description)
        elif _must_exist(entry, rows):
            findings.lost.append(description)
        findings.ends[f"nothing, was {entry.answer}"] += 1
        return
    if not _may_exist(entry, row):
        findings.doubled.append(f"{description}; it was rolled back, or never sent")
    if row.effects > 1 or (row.effects and row.open) or row.open > 1 or row.effects != int(row.state == "done"):
        findings.doubled.append(description)
    elif row.waits:
        findings.stuck.append(description)
    if entry.kind.task == "outside":
        _check_calls(description, row, findings)
    end = "one effect" if row.effects else "a dead letter"
    findings.ends[end] += 1
    if row.open and entry.kind.good:
        findings.given_up[str(row.reason)] += 1
    if row.effects and not entry.kind.good:
        findings.doubled.append(f"{description}; it can't have an effect")


def _check_calls(description: str, row: Any, findings: Findings) -> None:
    """Allow one external call plus one per replay. An effect requires at least one call."""
    if row.calls > 1 + row.replays or (row.effects and not row.calls):
        findings.doubled.append(f"{description}; called {row.calls} times, replayed {row.replays} times")


def _has_outcome(row: Any) -> bool:
    """Return whether the job has an effect or an open dead letter."""
    return row is not None and bool(row.effects or row.open)


def _must_exist(entry: Entry, rows: dict[str, Any]) -> bool:
    if entry.after is not None:
        lead = rows.get(entry.after)
        return lead is not None and bool(lead.effects)
    row = rows.get(entry.job)
    return entry.answer is SendResult.ok or (row is not None and bool(row.ordered))


def _may_exist(entry: Entry, row: Any) -> bool:
    """An enqueued job may exist only if its transaction committed or it was also sent directly."""
    if entry.kind.via != "enqueue":
        return True
    return bool(row.ordered) or entry.kind.name == "enqueue and send"


def _describe(row: Any) -> str:
    if row is None:
        return "no trace"
    return (
        f"effects {row.effects}, fence {row.state}, open dead letters {row.open} ({row.reason}), "
        f"inbox row {row.waits}, order {row.ordered}"
    )

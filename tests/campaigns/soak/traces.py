"""Record each job's committed state changes, to be replayed against the model.

Triggers write the trace in the same transaction, so rollbacks leave none. `track_commit_timestamp` gives the order.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.campaigns.model.traces import Observation
from tests.campaigns.soak.kinds import Kind
from tests.campaigns.soak.paths import find_mismatch
from tests.rigs.workers import State

#: The required server settings.
SETTINGS = {"track_commit_timestamp": "on"}

_TABLE = """
CREATE TABLE trace (
    seq bigserial PRIMARY KEY, xid xid8 NOT NULL DEFAULT pg_current_xact_id(), job_id text, task text, what text,
    value text
)
"""
#: For each table: the task expression, the traced field, and its values for a written and a deleted row.
_NOTED = {
    "core.processed_jobs": ("split_part({}.consumer, '/', 2)", "fence", "NEW.state", "''"),
    "core.inbox": ("split_part({}.consumer, '/', 2)", "tries", "NEW.attempts::text", "NULL"),
    "core.dead_letters": (
        "split_part({}.consumer, '/', 2)",
        "letter",
        "CASE WHEN NEW.status = 'discarded' THEN 'discarded' WHEN NEW.resolved_at IS NOT NULL THEN 'resolved' "
        "WHEN NEW.status = 'pending_review' THEN 'pending' ELSE 'replayed' END",
        "''",
    ),
    "ledger": ("{}.task", "effect", "'1'", "NULL"),
}


def install(state: State) -> None:
    """Install the trace triggers in a migrated database."""
    state.sql(_TABLE)
    for number, (table, (task, what, there, gone)) in enumerate(_NOTED.items()):
        state.sql(
            f"CREATE FUNCTION trace_{number}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
            f"IF TG_OP = 'DELETE' THEN INSERT INTO trace (job_id, task, what, value) "
            f"VALUES (OLD.job_id, {task.format('OLD')}, '{what}', {gone}); "
            f"ELSE INSERT INTO trace (job_id, task, what, value) "
            f"VALUES (NEW.job_id, {task.format('NEW')}, '{what}', {there}); END IF; RETURN NULL; END $$"
        )
        events = "INSERT" if what == "effect" else "INSERT OR UPDATE OR DELETE"
        state.sql(f"CREATE TRIGGER trace AFTER {events} ON {table} FOR EACH ROW EXECUTE FUNCTION trace_{number}()")


def traces(state: State) -> dict[tuple[str, str], list[Observation]]:
    """Return the state after each commit that changed it, by job and task."""
    found: dict[tuple[str, str], list[Observation]] = defaultdict(list)
    for key, changes in _transactions(state):
        before = found[key][-1] if found[key] else Observation()
        after = before
        for what, value in changes:
            match what:
                case "fence":
                    after = after._replace(fence=value or "")
                case "tries":
                    after = after._replace(tries=None if value is None else int(value))
                case "letter":
                    after = after._replace(letter=value or "")
                case _:
                    after = after._replace(effects=after.effects + 1)
        if after != before:
            found[key].append(after)
    return found


def _transactions(state: State) -> Iterator[tuple[tuple[str, str], list[tuple[str, str | None]]]]:
    rows = state.sql(
        "SELECT job_id, task, xid::text AS xid, what, value FROM trace "
        "ORDER BY pg_xact_commit_timestamp(xid::xid), xid, job_id, task, seq"
    )
    last, changes = None, []
    for row in rows:
        if last is not None and last != (row.xid, row.job_id, row.task):
            yield (last[1], last[2]), changes
            changes = []
        last = (row.xid, row.job_id, row.task)
        changes.append((row.what, row.value))
    if last is not None:
        yield (last[1], last[2]), changes


@dataclass
class TraceReport:
    """`shapes` counts distinct traces, `mismatches` describes invalid ones, and `undecided` counts those too large."""

    jobs: int = 0
    transactions: int = 0
    shapes: int = 0
    mismatches: list[str] = field(default_factory=list)
    undecided: Counter[str] = field(default_factory=Counter)

    @property
    def line(self) -> str:
        return (
            f"traces: jobs={self.jobs} transactions={self.transactions} shapes={self.shapes} "
            f"no path of the model={len(self.mismatches)} undecided={self.undecided.total()}"
        )


def check(found: dict[tuple[str, str], list[Observation]], kinds: dict[str, Kind]) -> TraceReport:
    """Check every trace against the model. `kinds` maps job IDs to their kind."""
    checked = TraceReport(jobs=len(found), transactions=sum(map(len, found.values())))
    answers: dict[tuple[str, tuple[Observation, ...]], int | str | None] = {}
    for (job, task), trace in sorted(found.items()):
        kind = kinds.get(job)
        if kind is None or not trace:
            continue  # a marker of the soak itself
        shape = (kind.name, tuple(trace))
        if shape not in answers:
            answers[shape] = find_mismatch(trace, kind)
        if isinstance(answer := answers[shape], str):
            checked.undecided[answer] += 1
        elif answer is not None:
            checked.mismatches.append(f"{job} ({task}): step {answer} of {trace}")
    checked.shapes = len(answers)
    return checked

"""Start and finish a run of a job with `atomic=False`, through `start_run` or `claim_run`, and `finish_run`.

Their plans are cached, and each leaves the tables consistent whatever it returns. So in the usual case a call is a
whole transaction, and takes one round trip.
"""

from typing import Any, NamedTuple

from sqlalchemy.exc import DBAPIError

from harness.db.dbapi.direct import DirectSql
from harness.db.errors import NOT_MIGRATED, DatabaseUnavailable, first_line, sqlstate
from harness.schema import capabilities
from harness.store.fence import Key, SenderCheck, add_check
from harness.store.inbox import Arrival, InboxRow
from harness.store.leases.holders import CLAIM_MARGIN, Holder
from harness.store.relayed_fence import build_row

_START = (
    *("service", "consumer", "task", "job_id", "digest", "ordering_key", "sequence", "tenant", "priority"),
    *("correlation_id", "body", "content_type", "content_encoding", "headers", "properties", "queue"),
    *("generation", "worker", "lease", "margin", "fence_wait", "remember"),
)
_CLAIM = (
    *("service", "consumer", "task", "job_id", "tenant", "worker", "generation", "lease", "margin"),
    *("row_generation", "digest", "fence_wait", "remember"),
)
_FINISH = ("job_id", "consumer", "claim", "result", "keep_row", "skip_replay")


class NewFence(NamedTuple):
    """A fence to insert: the milliseconds to wait for another delivery's, and its retention in seconds.

    With `check`, nothing is inserted while a sender is open.
    """

    wait_ms: int
    remember: float
    check: SenderCheck | None = None


class Finished(NamedTuple):
    """A completed run: the dead letter that it replayed, and the capacity of each name that it held."""

    letter_id: int | None
    released: dict[str, int]


class Runs:
    """Statements on the fence, the inbox row and the leases of one run."""

    def __init__(self, schema: str) -> None:
        self._start = _build_call(f"{schema}.start_run", _START)
        self._claim = _build_call(f"{schema}.claim_run", _CLAIM)
        self._claim_name = f"{schema}.claim_run()"
        self._finish = _build_call(f"{schema}.finish_run", _FINISH)

    def start(self, sql: DirectSql, arrival: Arrival, holder: Holder, fence: NewFence | None = None) -> bool:
        """Store the message and lease of a job whose fence is claimed, or claim a new `fence` with them.

        Return False, and change nothing, if the job already has an inbox row or the fence is not new.
        """
        wait, remember = (str(fence.wait_ms), fence.remember) if fence else (None, None)
        values = {"margin": CLAIM_MARGIN, "fence_wait": wait, "remember": remember}
        row = _call(sql, self._start, arrival.columns() | holder._asdict() | values, fence and fence.check)
        return bool(row and row[0])

    def claim(
        self, sql: DirectSql, arrival: Arrival, generation: int, holder: Holder, fence: NewFence
    ) -> InboxRow | None:
        """Claim a new fence, the inbox row of `generation` and a lease for a relayed job. Return the row as it was.

        Return None, and change nothing, if the fence is not new, the row is another delivery's or the function missing.
        """
        if not capabilities.has(sql, self._claim_name, "EXECUTE", per_job=True):
            return None
        values = {"row_generation": generation, "digest": arrival.digest, "margin": CLAIM_MARGIN}
        new_fence = {"fence_wait": str(fence.wait_ms), "remember": fence.remember}
        try:
            found = _call(sql, self._claim, holder._asdict() | values | new_fence, fence.check)
        except DBAPIError as error:
            if sqlstate(error) not in NOT_MIGRATED:
                raise
            capabilities.forget(sql)  # a downgrade has dropped the function
            raise DatabaseUnavailable(first_line(error)) from error
        return None if found is None else build_row(Key(holder.job_id, holder.consumer), generation, found)

    def finish(
        self, sql: DirectSql, key: Key, claim: int, result: bytes | None, *, keep_row: bool, skip_replay: bool = False
    ) -> Finished | None:
        """Mark a claimed job as done and release its leases.

        Return None, and change nothing, if the claim belongs to another run. `skip_replay` does the same for a replay,
        whose dead letter must be resolved in the same transaction.
        """
        values = {"claim": claim, "result": result, "keep_row": keep_row, "skip_replay": skip_replay}
        found = sql.first_row(self._finish, key._asdict() | values)
        return None if found is None else Finished(found[0], found[1] or {})


def _call(sql: DirectSql, statement: str, values: dict[str, Any], check: SenderCheck | None) -> Any:
    return sql.first_row(add_check(statement, check), values | {"senders": check and check.names})


def _build_call(function: str, parameters: tuple[str, ...]) -> str:
    return f"SELECT * FROM {function}({', '.join(f'%({name})s' for name in parameters)})"

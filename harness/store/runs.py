"""Start and finish a run of a job with `atomic=False`, through the functions `start_run` and `finish_run`.

Their plans are cached, and each leaves the tables consistent whatever it returns. So in the usual case a call is a
whole transaction, and takes one round trip.
"""

from typing import NamedTuple

from harness.db.direct import DirectSql
from harness.store.fence import Key
from harness.store.holders import CLAIM_MARGIN, Holder
from harness.store.inbox import Arrival

_START = (
    *("service", "consumer", "task", "job_id", "digest", "ordering_key", "sequence", "tenant", "priority"),
    *("correlation_id", "body", "content_type", "content_encoding", "headers", "properties", "queue"),
    *("generation", "worker", "lease", "margin", "fence_wait", "remember"),
)
_FINISH = ("job_id", "consumer", "claim", "result", "keep_row", "skip_replay")


class NewFence(NamedTuple):
    """A fence to insert: the milliseconds to wait for another delivery's, and its retention in seconds."""

    wait_ms: int
    remember: float


class Finished(NamedTuple):
    """A completed run: the dead letter that it replayed, and the capacity of each name that it held."""

    letter_id: int | None
    released: dict[str, int]


class Runs:
    """Statements on the fence, the inbox row and the leases of one run."""

    def __init__(self, schema: str) -> None:
        self._start = _build_call(f"{schema}.start_run", _START)
        self._finish = _build_call(f"{schema}.finish_run", _FINISH)

    def start(self, sql: DirectSql, arrival: Arrival, holder: Holder, fence: NewFence | None = None) -> bool:
        """Store the message and lease of a job whose fence is claimed, or claim a new `fence` with them.

        Return False, and change nothing, if the job already has an inbox row or the fence is not new.
        """
        wait, remember = (str(fence.wait_ms), fence.remember) if fence else (None, None)
        values = {"margin": CLAIM_MARGIN, "fence_wait": wait, "remember": remember}
        return bool(sql.first_row(self._start, arrival.columns() | holder._asdict() | values)[0])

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


def _build_call(function: str, parameters: tuple[str, ...]) -> str:
    return f"SELECT * FROM {function}({', '.join(f'%({name})s' for name in parameters)})"

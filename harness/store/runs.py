"""Start and finish the usual run of a job with `atomic=False`, in one statement each.

They do what `Inbox.add`, `Inbox.mark_claimed` and `Holders` do for the other cases, in far less time.
"""

from typing import NamedTuple

from sqlalchemy import Table

from harness.db.direct import DirectSql
from harness.store.fence import Key
from harness.store.holders import CLAIM_MARGIN, EXPIRY, RUN, Holder, Holders
from harness.store.inbox import Arrival


class Finished(NamedTuple):
    """A completed run: the dead letter that it replayed, and the capacity of each name that it held."""

    letter_id: int | None
    released: dict[str, int]


class Runs:
    """Statements on the fence, the inbox row and the leases of one run."""

    def __init__(self, fences: Table, inbox: Table, holders: Holders) -> None:
        self._fences, self._inbox, self._holders = fences.fullname, inbox.fullname, holders

    def start(self, sql: DirectSql, arrival: Arrival, holder: Holder) -> bool:
        """Store the message and lease of a job whose fence is claimed. Return False if it has an inbox row already."""
        columns, due = arrival.columns(), f"{EXPIRY} + interval '{CLAIM_MARGIN} s'"
        statement = f"""WITH stored AS (
                INSERT INTO {self._inbox} ({", ".join(columns)}, generation, deliveries, available_at, leased_until)
                VALUES ({", ".join(f"%({name})s" for name in columns)}, %(generation)s, 1, {due}, {due})
                ON CONFLICT (consumer, job_id) DO NOTHING RETURNING 1
            ) {self._holders.insert} FROM stored RETURNING 1"""
        return sql.first_row(statement, columns | holder._asdict() | {"name": RUN, "capacity": 1}) is not None

    def finish(self, sql: DirectSql, key: Key, claim: int, result: bytes | None, *, keep_row: bool) -> Finished | None:
        """Mark a claimed job as done and release its leases. Roll back after None: the claim belongs to another run."""
        same = "consumer = %(consumer)s AND job_id = %(job_id)s"
        mine = f"{self._inbox} WHERE {same} AND generation = %(claim)s AND EXISTS (SELECT FROM fence)"
        row = f"SELECT letter_id FROM {mine} FOR UPDATE" if keep_row else f"DELETE FROM {mine} RETURNING letter_id"
        holders = self._holders.table.fullname
        statement = f"""WITH fence AS (
                UPDATE {self._fences} SET state = 'done', processed_at = now(), result = %(result)s
                WHERE {same} AND state = 'claimed' RETURNING 1
            ), job AS ({row}), released AS (
                DELETE FROM {holders} WHERE generation = %(claim)s AND EXISTS (SELECT FROM job) RETURNING name, capacity
            )
            SELECT letter_id, (SELECT json_object_agg(name, capacity) FROM released WHERE name <> '{RUN}') FROM job"""
        found = sql.first_row(statement, key._asdict() | {"claim": claim, "result": result})
        return None if found is None else Finished(found[0], found[1] or {})

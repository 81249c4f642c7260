"""Recover the rows that a relay had leased but not published when it died or froze, without waiting out their lease.

Each relay records its last batch in a row of `workers`, under the service name `<service>/batches`. The record is only
a hint: where it is missing or does not match, the lease expires as usual.
"""

import json
from uuid import uuid4

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.schema.tables import tables_of

#: Seconds after which a relay has abandoned its batch or its open transaction.
ABANDONED_AFTER = 45.0


class LastBatch:
    """One relay's record of the rows that it has leased most recently."""

    def __init__(self, schema: str, service: str) -> None:
        tables = tables_of(schema)
        self._table = tables.workers
        self._inbox = tables.inbox.fullname
        self._names = {"service": f"{service}/batches", "run": uuid4().hex}
        self.is_recorded = False

    def record(self, session: Session, row_ids: list[int]) -> None:
        """Replace the record, in the transaction that has leased these rows."""
        if not self._can_store(session):
            return
        upsert = f"""
            INSERT INTO {self._table.fullname} (service, run, status)
            VALUES (%(service)s, %(run)s, CAST(%(status)s AS jsonb))
            ON CONFLICT (service, run) DO UPDATE SET status = excluded.status, seen_at = now() RETURNING 1"""
        DirectSql.of(session).first_row(upsert, self._names | {"status": json.dumps({"rows": row_ids})})
        self.is_recorded = True

    def forget(self, session: Session) -> None:
        """Delete the record, once each of its rows has been published or released."""
        self.is_recorded = False
        session.execute(
            text(f"DELETE FROM {self._table.fullname} WHERE service = :service AND run = :run"), self._names
        )

    def rename(self) -> None:
        """Use a new key, once `forget` has committed. An upsert reads every version that an open snapshot keeps."""
        self._names["run"] = uuid4().hex

    def recover_others(self, session: Session) -> int:
        """End the leases in abandoned batches, and return their number."""
        if not self._can_store(session):
            return 0
        table = self._table.fullname
        # A row has the same xmin as the record only if nothing has changed it since the lease. Only a first dispatch
        # is recovered, so that relays that are merely slow do not resend each other's batches again and again.
        recover = f"""
            WITH abandoned AS (
                DELETE FROM {table} WHERE service = :service AND run IN (
                    SELECT run FROM {table}
                    WHERE service = :service AND run <> :run AND seen_at < now() - interval '{ABANDONED_AFTER} s'
                    FOR UPDATE SKIP LOCKED
                ) RETURNING xmin AS leased_by, status
            )
            UPDATE {self._inbox} SET leased_until = now() WHERE id = ANY(ARRAY(
                SELECT unchanged.id
                FROM abandoned, jsonb_array_elements_text(status -> 'rows') AS batch (row_id), LATERAL (
                    SELECT id FROM {self._inbox}
                    WHERE id = row_id::bigint AND xmin = leased_by AND dispatches = 1 AND leased_until > now()
                    FOR UPDATE SKIP LOCKED
                ) unchanged
            )) RETURNING id"""
        return len(session.execute(text(recover), self._names).all())

    def _can_store(self, session: Session) -> bool:
        return capabilities.has(session, self._table, "SELECT, INSERT, UPDATE, DELETE")

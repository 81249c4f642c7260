"""The leases of elected workers (see `harness.worker.sidecars.assignment`).

They are rows of `workers`, under the service name `<service>/elected`, which no real service can have. Unlike a
session-level lock, a lease also works behind a transaction pooler.

A lease's key begins with the minute of its last renewal. Workers can then skip the older versions of the rows, which an
open snapshot keeps.
"""

import json
from collections.abc import Collection
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.schema import capabilities
from harness.schema.tables import tables_of
from harness.store.store import Store
from harness.worker.sidecars.assignment import RoleLease

#: Seconds without a renewal after which a lease expires. The second applies if its holder's connection has closed.
TTL = 7.0
TTL_IF_CLOSED = 3.0
#: Both are extended by this many of the candidate's own round trips, which a saturated pooler makes slow for everybody.
ROUND_TRIPS = 3
#: A candidate that freezes while it holds the lock must not keep the others from taking over.
_SET_TIMEOUTS = text(
    "SELECT set_config('lock_timeout', '3s', true), set_config('idle_in_transaction_session_timeout', '5s', true)"
)
_GRACE = "CAST(:grace AS float8)"
_MINUTE = "floor((extract(epoch FROM now()) - {}) / 60)::bigint::text"
_NAME = "split_part(run, ' ', 2)"
_PAUSE_HASH = "hashtextextended(name, hashtext(what) # hashfloat8(coalesce(rate, 0)))"


class PollResult(NamedTuple):
    """The pauses and leases, which a worker reads every second.

    Attributes:
        pauses: The kind, stored name and rate of each active pause, or None if they have not changed.
        leases: The leases that are taken, or None if this role may not store any.
    """

    pauses: list[tuple[str, str, float | None]] | None
    leases: list[RoleLease] | None


class RoleLeases:
    """The statements for one service's leases."""

    def __init__(self, store: Store, service: str) -> None:
        self._table = tables_of(store.schema).workers
        self._pauses = store.pauses
        self._names = {"service": service, "elected": f"{service}/elected"}
        self._rows = f"{self._table.fullname} WHERE service = :elected"
        self._digest = ""
        #: Seconds that this worker's last statement took, including any wait for a connection.
        self.round_trip = 0.0

    def read(self, session: Session, holder: str | None) -> PollResult:
        """Return the pauses and the leases in one statement. The leases of `holder` count even if they have expired."""
        pauses = "SELECT '' AS what, '' AS name, 0.0 AS rate WHERE false"
        leases = "NULL"
        if capabilities.has(session, self._pauses.table, "UPDATE", per_job=True):
            pauses = self._pauses.of_service()
        if capabilities.has(session, self._table, "SELECT, INSERT, UPDATE, DELETE", per_job=True):
            is_taken = f"NOT {_has_expired(TTL_IF_CLOSED)}"
            if holder is None:
                is_taken += f" AND run >= {_MINUTE.format(f'{TTL} - {_GRACE}')}"
            else:
                is_taken += " OR status->>'holder' = :holder"
            leases = f"(SELECT coalesce(json_agg(status), '[]') FROM {self._rows} AND ({is_taken}))"
        query = f"""
            SELECT digest, {leases}, CASE WHEN digest <> :digest THEN (
                SELECT coalesce(json_agg(json_build_array(what, name, rate)), '[]') FROM ({pauses}) p
            ) END FROM (SELECT concat(count(*), ':', sum({_PAUSE_HASH})) AS digest FROM ({pauses}) p) known"""
        try:
            values = self._names | {"holder": holder, "digest": self._digest, "grace": ROUND_TRIPS * self.round_trip}
            self._digest, taken, changed = session.execute(text(query), values).one()
        except Exception:
            if not session.connection().invalidated:
                capabilities.forget(session)
            raise
        return PollResult(changed and list(map(tuple, changed)), taken and list(map(_load, taken)))

    def list_failing(self, session: Session) -> list[tuple[str, str]]:
        """Return the role and the worker's node name of each current lease whose sidecar is failing."""
        if not capabilities.has(session, self._table, "SELECT"):
            return []
        query = f"""
            SELECT status->>'role', status->>'worker' FROM {self._rows}
            AND status->>'failing' = 'true' AND seen_at > now() - interval '{TTL} s' ORDER BY 1, 2"""
        return [(role, worker) for role, worker in session.execute(text(query), self._names)]

    def lock(self, session: Session, holder: str, *, is_starting: bool) -> list[RoleLease]:
        """Exclude other candidates until the transaction ends, delete the expired leases and return the others.

        A candidate that `is_starting` does not give a holder whose connection has closed any time to reconnect.
        """
        name = f"{self._table.fullname}:{self._names['elected']}"
        session.execute(_SET_TIMEOUTS)
        session.execute(text("SELECT pg_advisory_xact_lock(hashtextextended(:name, 0))"), {"name": name})
        expired = _has_expired(0 if is_starting else TTL_IF_CLOSED)
        delete = f"DELETE FROM {self._rows} AND status->>'holder' <> :holder AND ({expired})"
        session.execute(text(delete), self._names | {"holder": holder, "grace": ROUND_TRIPS * self.round_trip})
        return list(map(_load, session.scalars(text(f"SELECT status FROM {self._rows}"), self._names)))

    def replace(self, session: Session, holder: str, worker: str, leases: Collection[RoleLease]) -> None:
        """Make `leases` the only ones of `holder`, whose node name is `worker`. Call `lock` first."""
        self.resign(session, holder)
        insert = f"""
            WITH displaced AS (DELETE FROM {self._rows} AND {_NAME} = :name)
            INSERT INTO {self._table.fullname} (service, run, status) VALUES (
                :elected, concat_ws(' ', {_MINUTE.format(0)}, CAST(:name AS text), CAST(:holder AS text)),
                CAST(:status AS jsonb) || jsonb_build_object('backend', pg_backend_pid())
            )"""
        for lease in leases:
            status = {"role": lease.role, "number": lease.number, "abilities": sorted(lease.abilities)}
            status |= {"holder": holder, "worker": worker, "failing": lease.is_failing}
            values = {"name": lease.name, "holder": holder, "status": json.dumps(status)}
            session.execute(text(insert), self._names | values)

    def renew(self, session: Session, holder: str) -> None:
        """Extend the leases of `holder`, without waiting for the WAL flush."""
        update = f"""
            UPDATE {self._table.fullname}
            SET run = concat_ws(' ', {_MINUTE.format(0)}, {_NAME}, CAST(:holder AS text)),
                seen_at = now(), status = status || jsonb_build_object('backend', pg_backend_pid())
            WHERE service = :elected AND status->>'holder' = :holder
            RETURNING set_config('synchronous_commit', 'off', true)"""
        session.execute(text(update), self._names | {"holder": holder})

    def resign(self, session: Session, holder: str) -> None:
        """Give up the leases of `holder`."""
        session.execute(
            text(f"DELETE FROM {self._rows} AND status->>'holder' = :holder"), self._names | {"holder": holder}
        )


def _has_expired(ttl_if_closed: float) -> str:
    """Return the SQL condition for an expired lease. Behind a pooler the backend outlives its client: TTL decides."""
    silence = f"extract(epoch FROM now() - seen_at) - {_GRACE}"
    return f"""CASE
        WHEN {silence} > {TTL} THEN true
        WHEN {f"{silence} > {ttl_if_closed}" if ttl_if_closed else "true"}
        THEN NOT EXISTS (SELECT FROM pg_stat_get_activity((status->>'backend')::int))
        ELSE false END"""


def _load(status: dict[str, Any]) -> RoleLease:
    return RoleLease(
        status["role"], status["number"], status["holder"], frozenset(status["abilities"]), status["failing"]
    )

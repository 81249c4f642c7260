"""The rates and holds of limits (`limit_keys`), and what operators have set for single keys (`limit_overrides`).

One key of a limit has the name `limit:key`. Its slots are holders of `limit:<name>`, and the jobs that its rate holds
back wait for `rate:<name>`.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.core.limits import Allowance, Meter
from harness.db.direct import DirectSql
from harness.store import capabilities
from harness.store.holders import RATE, build_name
from harness.store.tables import IS_WAITER, WAITS_FOR, Tables
from harness.store.waiters import Place

#: The kind of the names of concurrency slots.
SLOT = "limit"
#: Matches the waiters that have not been given a start time. Their rows are set aside for far longer.
_UNSCHEDULED = "leased_until > now() + interval '1 minute'"


class KeyState(NamedTuple):
    """What decides whether a job of one key may start."""

    override: Allowance | None
    meter: Meter


@dataclass(frozen=True, slots=True)
class Override:
    """An operator's numbers for one key."""

    allowance: Allowance
    actor: str
    reason: str
    since: datetime


def build_key_name(limit: str, key: str | None) -> str:
    """Return the name of one key of a limit."""
    return build_name(SLOT, limit if key is None else f"{limit}:{key}").removeprefix(f"{SLOT}:")


def _between(start: str, end: str) -> str:
    return f"extract(epoch FROM {end} - {start})::float8"


def _seconds(column: str, clock: str = "now()") -> str:
    return f"greatest({_between(clock, column)}, 0)"


def _after(seconds: str, clock: str = "now()") -> str:
    return f"{clock} + make_interval(secs => {seconds})"


def _select_state(clock: str = "now()") -> str:
    debt, age = (f"coalesce({_between(*times)}, 0)" for times in ((clock, "k.paid_at"), ("k.charged_at", clock)))
    promised, held = _seconds("k.promised_until", clock), _seconds("k.held_until", clock)
    return f"o.concurrency, o.rate, o.burst, {debt}, k.spacing, {promised}, {held}, {age}"


def _build_state(values: Sequence[Any]) -> KeyState:
    numbers, meter = values[:3], values[3:]
    return KeyState(Allowance(*numbers) if any(numbers) else None, Meter(*meter))


class LimitKeys:
    """Queries on `limit_keys` and `limit_overrides`. `frozen` is the same for a test, in which time stands still."""

    def __init__(self, tables: Tables, clock: str = "clock_timestamp()") -> None:
        self._clock = clock
        self.frozen: LimitKeys = self if clock == "now()" else LimitKeys(tables, "now()")
        self.table, self.overrides_table = tables.limit_keys, tables.limit_overrides
        self._keys, self._overrides = tables.limit_keys.fullname, tables.limit_overrides.fullname
        self._inbox, self._holders = tables.inbox.fullname, tables.holders.fullname
        self._read = f"""SELECT {_select_state(clock)} FROM (SELECT) one
            LEFT JOIN {self._keys} k ON k.service = %(service)s AND k.name = %(name)s
            LEFT JOIN {self._overrides} o ON o.service = %(service)s AND o.name = %(name)s"""

    def exists(self, session: Session | DirectSql) -> bool:
        """Return whether the schema has the tables and this role may read them."""
        return capabilities.has(session, self.table, "SELECT")

    def require(self, sql: Session | DirectSql) -> None:
        """Raise MissingMigration unless this role can enforce limits."""
        capabilities.require(sql, self.table, "SELECT, INSERT, UPDATE, DELETE", feature="limits=")
        capabilities.require(sql, self.overrides_table, "SELECT", feature="limits=")

    # Starting a job

    def read(self, sql: DirectSql, service: str, name: str) -> KeyState:
        """Return a key's state."""
        return _build_state(sql.first_row(self._read, {"service": service, "name": name}))

    def has_earlier(self, sql: DirectSql, place: Place, *, unscheduled: bool = False) -> bool:
        """Return whether an earlier job waits for a rate or, with `unscheduled`, one that has no start time yet."""
        query = f"""SELECT 1 FROM {self._inbox} WHERE service = %(service)s AND {IS_WAITER}
            AND relay_error = '{WAITS_FOR}' || %(name)s AND created_at < coalesce(%(since)s::timestamptz, 'infinity')
            AND {_UNSCHEDULED if unscheduled else "true"} ORDER BY created_at LIMIT 1"""
        return sql.first_row(query, place._asdict()) is not None

    def charge(self, sql: DirectSql, service: str, name: str, spacing: float) -> Meter:
        """Count a start and return the state before it. Roll back if the job may not start."""
        clock = self._clock
        paid = _after(f"{_between('k.charged_at', 'k.paid_at')} * %(spacing)s / k.spacing", "k.charged_at")
        statement = f"""INSERT INTO {self._keys} AS k (service, name, charged_at, paid_at, spacing)
            VALUES (%(service)s, %(name)s, {clock}, {_after("%(spacing)s", clock)}, %(spacing)s)
            ON CONFLICT (service, name) DO UPDATE SET charged_at = {clock}, spacing = %(spacing)s,
                paid_at = {_after("%(spacing)s", f"greatest({paid}, k.held_until, {clock})")}
            RETURNING {_seconds("paid_at", clock)} - spacing, {_seconds("held_until", clock)}"""
        before, held = sql.first_row(statement, {"service": service, "name": name, "spacing": spacing})
        return Meter(before, spacing, held=held)

    def hold(self, sql: DirectSql, service: str, name: str, seconds: float) -> None:
        """Let no job of a key start for `seconds`, unless it is held for longer already."""
        statement = f"""INSERT INTO {self._keys} AS k (service, name, held_until)
            VALUES (%(service)s, %(name)s, {_after("%(seconds)s")})
            ON CONFLICT (service, name) DO UPDATE SET held_until = greatest(k.held_until, excluded.held_until)
            RETURNING 1"""
        sql.first_row(statement, {"service": service, "name": name, "seconds": seconds})

    # Pacing the jobs that wait for a rate

    def lock_states(self, session: Session, service: str, names: Collection[str]) -> dict[str, KeyState]:
        """Lock keys and return their states. Those that another transaction has locked are left out."""
        values = {"service": service, "names": sorted(names)}
        missing = f"""INSERT INTO {self._keys} (service, name) SELECT :service, n FROM unnest(CAST(:names AS text[])) n
            WHERE (SELECT 1 FROM {self._keys} WHERE service = :service AND name = n) IS NULL ON CONFLICT DO NOTHING"""
        session.execute(text(missing), values)
        query = f"""SELECT k.name, {_select_state()} FROM {self._keys} k
            LEFT JOIN {self._overrides} o USING (service, name)
            WHERE k.service = :service AND k.name = ANY(:names) FOR UPDATE OF k SKIP LOCKED"""
        return {name: _build_state(state) for name, *state in session.execute(text(query), values)}

    def schedule(self, session: Session, service: str, plans: Sequence[Mapping[str, Any]]) -> int:
        """Give the oldest waiters of locked keys the times at which the relay publishes them, and return their number.

        Each plan has a key's `name`, its `delays` in ascending order, the seconds `promised` so far and its `spacing`.
        """
        statement = f"""
            WITH plans AS MATERIALIZED (
                SELECT * FROM json_to_recordset(CAST(:plans AS json))
                    AS p (name text, delays float8[], promised float8, spacing float8)
            ), chosen AS MATERIALIZED (
                SELECT p.name, w.id, p.delays[row_number() OVER (PARTITION BY p.name ORDER BY w.created_at, w.id)]
                    AS delay
                FROM plans p CROSS JOIN LATERAL (
                    SELECT id, created_at FROM {self._inbox} WHERE service = :service AND {IS_WAITER}
                      AND relay_error = '{WAITS_FOR}{RATE}:' || p.name AND {_UNSCHEDULED}
                    ORDER BY created_at LIMIT cardinality(p.delays) FOR UPDATE SKIP LOCKED
                ) w
            ), timed AS (
                UPDATE {self._inbox} i SET leased_until = {_after("c.delay")} FROM chosen c
                WHERE i.id = c.id AND i.id = ANY(ARRAY(SELECT id FROM chosen))
            ), promised AS (
                UPDATE {self._keys} k SET promised_until = {_after("p.promised + c.jobs * p.spacing")}
                FROM plans p JOIN (SELECT name, count(*) AS jobs FROM chosen GROUP BY name) c USING (name)
                WHERE k.service = :service AND k.name = p.name
            ) SELECT count(*) FROM chosen"""
        return int(session.scalar(text(statement), {"service": service, "plans": json.dumps(plans)}))

    def find_lines(self, session: Session, service: str, names: Collection[str]) -> set[str]:
        """Return those of the names, of slots or rates, that jobs are waiting for."""
        query = f"""SELECT n FROM unnest(CAST(:names AS text[])) n WHERE (
            SELECT true FROM {self._inbox} WHERE service = :service AND {IS_WAITER} AND relay_error = '{WAITS_FOR}' || n
            ORDER BY created_at LIMIT 1)"""
        return set(session.scalars(text(query), {"service": service, "names": [*names]}))

    # Operators

    def set_override(
        self, session: Session, service: str, name: str, numbers: Allowance, actor: str, reason: str
    ) -> None:
        """Replace a key's override."""
        statement = f"""INSERT INTO {self._overrides} (service, name, concurrency, rate, burst, actor, reason)
            VALUES (:service, :name, :concurrency, :rate, :burst, :actor, :reason)
            ON CONFLICT (service, name) DO UPDATE SET concurrency = excluded.concurrency, rate = excluded.rate,
                burst = excluded.burst, actor = excluded.actor, reason = excluded.reason, since = now()"""
        values = {"service": service, "name": name, "actor": actor, "reason": reason}
        session.execute(text(statement), values | asdict(numbers))

    def reset(self, session: Session, service: str, name: str) -> bool:
        """Delete a key's override and end its hold. Return whether it had either."""
        statement = f"""
            WITH override AS (DELETE FROM {self._overrides} WHERE service = :service AND name = :name RETURNING 1),
            hold AS (
                UPDATE {self._keys} SET held_until = NULL, promised_until = NULL
                WHERE service = :service AND name = :name AND held_until > now() RETURNING 1
            ) SELECT EXISTS (SELECT FROM override) OR EXISTS (SELECT FROM hold)"""
        return bool(session.scalar(text(statement), {"service": service, "name": name}))

    def apply_change(self, session: Session, service: str, name: str, capacity: int) -> None:
        """Make a key's waiters see its new numbers: record the capacity on its slots, and drop the old rate's plan."""
        statement = f"""
            WITH slots AS (
                UPDATE {self._holders} SET capacity = :capacity WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM {self._holders} WHERE service = :service AND name = '{SLOT}:' || :name
                    FOR UPDATE SKIP LOCKED
                ))
            ) UPDATE {self._keys} SET promised_until = NULL WHERE service = :service AND name = :name"""
        session.execute(text(statement), {"service": service, "name": name, "capacity": capacity})

    def list_use(self, session: Session, service: str) -> Sequence[Row[Any]]:
        """Return each key that has running or waiting jobs, a hold or an override, the busiest first."""
        slots, rates = f"{WAITS_FOR}{SLOT}:", f"{WAITS_FOR}{RATE}:"
        query = f"""
            WITH running AS (
                SELECT substr(name, {len(SLOT) + 2}) AS name, count(*) AS running FROM {self._holders}
                WHERE service = :service AND starts_with(name, '{SLOT}:') GROUP BY 1
            ), waiting AS (
                SELECT substr(relay_error, CASE WHEN starts_with(relay_error, '{slots}') THEN {len(slots) + 1}
                    ELSE {len(rates) + 1} END) AS name, sum(jobs)::bigint AS waiting, min(since) AS waiting_since
                FROM (
                    SELECT relay_error, count(*) AS jobs, min(created_at) AS since FROM {self._inbox}
                    WHERE service = :service AND {IS_WAITER} GROUP BY relay_error
                ) lines WHERE starts_with(relay_error, '{slots}') OR starts_with(relay_error, '{rates}') GROUP BY 1
            ), metered AS (
                SELECT name, CASE WHEN held_until > now() THEN held_until END AS held_until,
                    {_seconds("paid_at")} / spacing AS unpaid
                FROM {self._keys} WHERE service = :service AND greatest(held_until, paid_at) > now()
            )
            SELECT name, coalesce(running, 0) AS running, coalesce(waiting, 0) AS waiting, waiting_since, held_until,
                coalesce(unpaid, 0) AS unpaid, concurrency, rate, burst, actor, reason, since
            FROM running FULL JOIN waiting USING (name) FULL JOIN metered USING (name)
            FULL JOIN (SELECT * FROM {self._overrides} WHERE service = :service) o USING (name)
            ORDER BY actor IS NULL, waiting DESC, running DESC, name"""
        return session.execute(text(query), {"service": service}).all()

    def prune(self, session: Session, service: str, limit: int) -> int:
        """Delete up to `limit` keys whose starts are paid off, which a missing row means as well."""
        statement = f"""WITH idle AS (
                DELETE FROM {self._keys} WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM {self._keys} WHERE service = :service
                      AND coalesce(greatest(paid_at, promised_until, held_until) < now(), true)
                    LIMIT :limit FOR UPDATE SKIP LOCKED
                )) RETURNING 1
            ) SELECT count(*) FROM idle"""
        return int(session.scalar(text(statement), {"service": service, "limit": limit}))

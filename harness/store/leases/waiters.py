"""Jobs that wait in the inbox for a name that others hold (see `harness.store.leases.holders`).

A waiter's row is set aside like one that waits for its turn: `relay_error` says why, and the relay ignores it until
`leased_until`. `created_at` is its place in line. Waking it is only a hint, because the job checks again.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import Table

from harness.db.dbapi.direct import DirectSql
from harness.schema import capabilities
from harness.schema.relay_error import IS_WAITER, RECHECK_AT, WAITS_FOR, WAKE, is_waiting_for
from harness.schema.tables import PRIORITY_CLASS
from harness.store.fence import Key
from harness.store.leases.holders import LOCK, RATE, SLOT, Holder, Holders
from harness.store.leases.locks import get_lock_number
from harness.store.pauses import Pauses

#: Matches the waiters that a release may wake. The others wait for a time.
_IN_LINE = f"service = %(service)s AND {IS_WAITER} AND available_at <= now()"

#: A job that is one transaction holds its `lock=` as the advisory lock `lock`, without a row in `holders`.
_IS_UNLOCKED = f"(NOT starts_with(name, '{LOCK}:') OR pg_try_advisory_xact_lock_shared(lock))"
_NAMES = "unnest(%(names)s::text[], %(capacities)s::int[], %(locks)s::bigint[]) AS n (name, capacity, lock)"


class Place(NamedTuple):
    """A job's place in line for `name`.

    `since` is None for a job that has just arrived. With a `queue`, only the waiters of that queue are ahead of it.
    """

    service: str
    name: str
    since: datetime | None
    queue: str | None = None


def get_name_lock(service: str, name: str) -> int:
    """Return the number of the advisory lock that guards a name."""
    return get_lock_number(f"{service}/{name.removeprefix(f'{LOCK}:')}")


def _bind_names(service: str, names: Mapping[str, int]) -> dict[str, Any]:
    """Return the parameters of `_NAMES`."""
    locks = [get_name_lock(service, name) for name in names]
    return {"service": service, "names": [*names], "capacities": [*names.values()], "locks": locks}


def get_recheck(expiry: str) -> str:
    """Return SQL for when a waiter checks again. An expired one must leave the line, or it would waste a turn."""
    return f"least({RECHECK_AT}, CASE WHEN {expiry} > now() THEN {expiry} END)"


class Waiters:
    """Queries on the inbox rows that wait for a name."""

    def __init__(self, inbox: Table, holders: Holders, channel: str) -> None:
        self._inbox = inbox.fullname
        self._holders = holders.table.fullname
        self._channel = channel
        self._leases = holders
        self._schema = inbox.schema
        self._fresh = f"nextval('{inbox.schema}.{inbox.info['generation'].name}')"
        self._earlier = f"""SELECT 1 FROM {self._inbox}
            WHERE {_IN_LINE} AND {is_waiting_for("%(name)s")}
              AND queue = coalesce(%(queue)s, queue)
              AND created_at < coalesce(CAST(%(since)s AS timestamptz), 'infinity') ORDER BY created_at LIMIT 1"""

    def park(
        self,
        sql: DirectSql,
        key: Key,
        name: str,
        delay: float | None,
        deliveries: int = 0,
        expires: datetime | None = None,
        due_since: datetime | None = None,
    ) -> None:
        """Set aside a row that this transaction has deferred, until it is woken or `delay` seconds have passed.

        `deliveries` is the number of earlier ones that ended without an outcome. If there are any, the next one is
        counted when a worker starts it, and not when it is published: a restart may hand it back unread. `due_since`
        is the row's earlier due time, which it keeps so that the alert on old jobs sees a long wait.
        """
        expiry = "CAST(%(expires)s AS timestamptz)"
        until = get_recheck(expiry) if delay is None else "now() + make_interval(secs => %(delay)s)"
        statement = f"""UPDATE {self._inbox} SET relay_error = '{WAITS_FOR}' || %(name)s, deliveries = %(deliveries)s,
                dispatches = CAST(%(has_lost)s AS boolean)::int, leased_until = {until},
                expires_at = coalesce({expiry}, expires_at),
                available_at = least(available_at, CAST(%(due_since)s AS timestamptz))
            WHERE consumer = %(consumer)s AND job_id = %(job_id)s RETURNING 1"""
        values = {"name": name, "delay": delay, "deliveries": deliveries, "expires": expires, "due_since": due_since}
        sql.first_row(statement, key._asdict() | values | {"has_lost": deliveries > 0})

    def park_unsent(self, sql: DirectSql, names: Mapping[int, str]) -> set[int]:
        """Put rows that a relay has just leased for the first time in line for names. Return their IDs."""
        statement = f"""WITH parked AS (
                UPDATE {self._inbox} SET relay_error = '{WAITS_FOR}' || (%(names)s::json ->> id::text),
                    leased_until = {get_recheck("expires_at")},
                    deliveries = 0, dispatches = 0, generation = {self._fresh}
                WHERE id = ANY(ARRAY(
                    SELECT id FROM {self._inbox} WHERE id = ANY(%(ids)s::bigint[])
                      AND generation = 0 AND dispatches = 1 AND deliveries = 1 FOR UPDATE SKIP LOCKED
                )) RETURNING id
            ) SELECT array_agg(id) FROM parked"""
        return set(sql.first_row(statement, {"ids": [*names], "names": json.dumps(names)})[0] or ())

    def notify(self, sql: DirectSql, service: str) -> None:
        """Make the relays poll when this transaction commits."""
        sql.first_row(f"SELECT pg_notify('{self._channel}', %(service)s)::text", {"service": service})

    def take(self, sql: DirectSql, holder: Holder, place: Place, then: str) -> bool:
        """Hold a name unless it is taken or an earlier job waits for it. Keeps its advisory lock until the commit.

        `then` is an UPDATE that applies only if the name is ours. It ends with its WHERE clause, and its parameters are
        the fields of `holder`.
        """
        insert = self._leases.build_insert_if_room(f"({self._earlier}) IS NULL")
        statement = f"WITH held AS ({insert}), updated AS ({then} AND EXISTS (SELECT FROM held)) SELECT * FROM held"
        values = holder._asdict() | place._asdict() | {"lock": get_name_lock(*place[:2])}
        return sql.first_row(f"SELECT pg_advisory_xact_lock(%(lock)s); {statement}", values) is not None

    def release(
        self, sql: DirectSql, holder: Holder, only: str | None, asked: Mapping[str, int], first: Sequence[str] = ()
    ) -> dict[str, int]:
        """Delete a run's leases, or `only` one. Return the capacities of those and the `asked` names that have waiters.

        The commit is asynchronous: a release that a crash undoes expires instead. The statements `first` share its
        round trip, and their parameters are the fields of `holder`.
        """
        statement = f"SELECT {self._schema}.release_leases(%(service)s, %(generation)s, %(only)s, %(asked)s::jsonb)"
        values = holder._asdict() | {"only": only, "asked": json.dumps(asked)}
        return dict(sql.first_row("; ".join([*first, statement]), values)[0] or {})

    def has_earlier(self, sql: DirectSql, place: Place) -> bool:
        """Return whether another job has waited longer for the name."""
        return sql.first_row(self._earlier, place._asdict()) is not None

    def keeps_turns(self, sql: DirectSql, name: str) -> bool:
        """Return whether a job that is woken for a name keeps its turn, so that waking again wakes no other."""
        return name.startswith(f"{SLOT}:") and capabilities.has(
            sql, f"{self._schema}.wake_slots()", "EXECUTE", per_job=True
        )

    def wake(
        self,
        sql: DirectSql,
        service: str,
        names: Mapping[str, int],
        most: int,
        spare: int = 0,
        *,
        is_holder: bool = False,
        is_durable: bool = True,
    ) -> int:
        """Make the first waiters of each name due if it has room, notify the relays and return the number woken.

        Args:
            names: The capacity of each name.
            most: The maximum number to wake for each name. Only with 1 does this wait for a limit's key that another
                transaction has locked, so then `sql` should be in autocommit mode.
            spare: How many more to wake than there is room for.
            is_holder: The caller has just released the names. Then a waiter is woken even if a lock looks taken: an
                arrival holds it while it checks the line, and wakes nobody if it joins.
            is_durable: Wait for the commit to be flushed. The relay finds the waiters whose wake-up a crash undoes.
        """
        durability = "" if is_durable else "SELECT set_config('synchronous_commit', 'off', true); "
        values: dict[str, Any] = {"most": most, "spare": spare, "is_holder": is_holder}
        woken = 0
        slots = {name: capacity for name, capacity in names.items() if self.keeps_turns(sql, name)}
        # A transaction that waited for several keys could deadlock with an admission.
        for batch in [slots] if slots and most > 1 else [{name: slots[name]} for name in slots if slots[name]]:
            woken += sql.first_row(durability + self._wake_slots(), _bind_names(service, batch) | values)[0]
        if others := {name: capacity for name, capacity in names.items() if name not in slots}:
            woken += sql.first_row(durability + self._wake_oldest(), _bind_names(service, others) | values)[0]
        return woken

    def _wake_slots(self) -> str:
        call = f"{self._schema}.wake_slots(%(service)s, name, capacity, %(most)s, %(spare)s, %(most)s > 1)"
        return self._notify_if_any(f"SELECT sum({call}) AS woken FROM {_NAMES}")

    def _wake_oldest(self) -> str:
        chosen = f"""SELECT oldest.id FROM names CROSS JOIN LATERAL (
                SELECT id FROM {self._inbox} WHERE {_IN_LINE} AND {is_waiting_for("names.name")}
                ORDER BY created_at LIMIT names.room + %(spare)s * is_unlocked::int FOR UPDATE SKIP LOCKED
            ) oldest WHERE names.room > 0 AND (is_unlocked OR %(is_holder)s)"""
        return f"""WITH names AS MATERIALIZED (
                SELECT name, greatest(least(%(most)s, capacity - ({self._count_holders("n.name")})), 0) AS room,
                    {_IS_UNLOCKED} AS is_unlocked
                FROM {_NAMES} WHERE NOT starts_with(name, '{RATE}:')
            ), woken AS ({self._wake_rows(chosen)})
            {self._notify_if_any("SELECT count(*) AS woken FROM woken")}"""

    def _notify_if_any(self, count: str) -> str:
        notify = f"pg_notify('{self._channel}', %(service)s)::text"
        return f"SELECT woken, CASE WHEN woken > 0 THEN {notify} END FROM ({count}) counted"

    def find_heads(self, sql: DirectSql, service: str, names: Collection[str]) -> dict[str, int]:
        """Return the inbox ID of the oldest waiter of each name."""
        query = f"""SELECT json_object_agg(name, id) FROM unnest(%(names)s::text[]) name CROSS JOIN LATERAL (
            SELECT id FROM {self._inbox} WHERE {_IN_LINE} AND {is_waiting_for("name")}
            ORDER BY created_at LIMIT 1
        ) head"""
        return dict(sql.first_row(query, {"service": service, "names": [*names]})[0] or {})

    def wake_unneeded(self, sql: DirectSql, service: str, name: str, task: str, limit: int) -> int:
        """Wake up to `limit` jobs of a task that no longer need the name they wait for. Return their number."""
        chosen = f"""SELECT id FROM {self._inbox} WHERE {_IN_LINE} AND {is_waiting_for("%(name)s")}
            AND task = %(task)s ORDER BY created_at LIMIT %(limit)s FOR UPDATE SKIP LOCKED"""
        values = {"service": service, "name": name, "task": task, "limit": limit}
        return int(sql.first_row(f"WITH woken AS ({self._wake_rows(chosen)}) SELECT count(*) FROM woken", values)[0])

    def unblock(self, sql: DirectSql, service: str, names: Mapping[str, int], pauses: Pauses, limit: int) -> int:
        """Get free slots and locks to the waiters that can use them, and return the number woken.

        A release wakes the oldest waiter, whose queue may have a backlog or no worker. So this wakes the oldest of the
        other queues, and up to `limit` paused waiters, which the relay then sets aside. Those also leave the line of a
        rate. `names` has the capacities. This reads whole lines.
        """
        order = f"""SELECT priority_order FROM {self._schema}.limit_keys k
            WHERE k.service = %(service)s AND k.name = substring(n.name FROM '^{SLOT}:(.*)')"""
        order = order if any(self.keeps_turns(sql, name) for name in names) else "0"
        chosen = f"""SELECT id FROM {self._inbox} WHERE id = ANY(ARRAY(
                (SELECT id FROM line WHERE is_paused LIMIT %(limit)s)
                UNION ALL
                SELECT id FROM (
                    SELECT id, room,
                        queue <> first_value(queue) OVER (PARTITION BY name ORDER BY rank, created_at) AS is_other,
                        row_number() OVER (PARTITION BY name, queue ORDER BY rank, created_at) AS place
                    FROM line WHERE NOT is_paused AND NOT starts_with(name, '{RATE}:') AND name IN (
                        SELECT name FROM line GROUP BY name HAVING min(hashtext(queue)) < max(hashtext(queue))
                    )
                ) ranked WHERE is_other AND place <= room
            )) AND {IS_WAITER} FOR UPDATE SKIP LOCKED"""
        statement = f"""WITH free AS MATERIALIZED (
                SELECT name, capacity - ({self._count_holders("n.name")}) AS room, ({order}) AS direction
                FROM {_NAMES} WHERE {_IS_UNLOCKED}
                  AND (NOT starts_with(name, '{RATE}:') OR EXISTS ({pauses.of_service("%(service)s")}))
            ), line AS MATERIALIZED (
                SELECT name, room, w.* FROM free CROSS JOIN LATERAL (
                    SELECT id, queue, created_at, direction * {PRIORITY_CLASS} AS rank,
                        {pauses.matches("i", "%(service)s", "p.rate IS NULL")} AS is_paused
                    FROM {self._inbox} i WHERE {_IN_LINE} AND {is_waiting_for("name")} OFFSET 0
                ) w WHERE room > 0
            ), woken AS ({self._wake_rows(chosen)}) SELECT count(*) FROM woken"""
        values = _bind_names(service, names) | {"limit": limit}
        return int(sql.first_row(f"SET LOCAL jit = off; {statement}", values)[0])

    def _count_holders(self, name: str) -> str:
        return f"SELECT count(*) FROM {self._holders} h WHERE h.service = %(service)s AND h.name = {name}"

    def _wake_rows(self, chosen: str) -> str:
        return f"UPDATE {self._inbox} SET {WAKE} WHERE id = ANY(ARRAY({chosen})) RETURNING 1"

    def list_names(self, sql: DirectSql, service: str, after: str, limit: int, prefix: str = "") -> dict[str, int]:
        """Return up to `limit` names after `after` that have waiters, in order, with one index probe for each.

        They all begin with `prefix`. The values are their capacities, as far as their holders tell.
        """

        def following(reason: str) -> str:
            return f"""SELECT relay_error FROM {self._inbox}
                WHERE service = %(service)s AND {IS_WAITER} AND relay_error > {reason} ORDER BY relay_error LIMIT 1"""

        query = f"""WITH RECURSIVE found AS (
                SELECT ({following("%(after)s")}) AS reason, 1 AS n
                UNION ALL
                SELECT ({following("found.reason")}), n + 1 FROM found
                WHERE starts_with(reason, %(prefix)s) AND n < %(limit)s
            ), names AS (
                SELECT substr(reason, {len(WAITS_FOR) + 1}) AS name, n FROM found WHERE starts_with(reason, %(prefix)s)
            )
            SELECT json_object_agg(name, coalesce((
                SELECT min(capacity) FROM {self._holders} h WHERE h.service = %(service)s AND h.name = names.name
            ), 1) ORDER BY n) FROM names"""
        start = WAITS_FOR + (after or prefix)
        values = {"service": service, "after": start, "prefix": WAITS_FOR + prefix, "limit": limit}
        return dict(sql.first_row(query, values)[0] or {})

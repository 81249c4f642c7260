"""Call the database functions that the relay and `harness://` use for every message. PostgreSQL caches their plans.

They cover the usual case in one statement each. For any other, and on a schema without them, the methods raise
`NotCovered`, and the caller falls back on statements that are planned each time.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from sqlalchemy.exc import DBAPIError

from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import INSUFFICIENT_PRIVILEGE, NOT_MIGRATED, DatabaseUnavailable, first_line, sqlstate
from harness.relay import leasing
from harness.relay.feeds import Deletion, Lease
from harness.relay.lane_search import LaneIndex, SearchState
from harness.schema import capabilities
from harness.schema.tables import Tables
from harness.store.enqueue import Entry, dump_entries
from harness.store.fence import Key
from harness.store.store import Store

#: The columns of `lease_rows` in the form that `Outbox` reads, which is that of a row before its lease.
MESSAGE_COLUMNS = (
    "read_id AS id, share, due, turn, false AS paused, former_error AS relay_error, (leased).dispatches - 1 AS "
    "dispatches, (leased).job_id, (leased).generation, (leased).body, (leased).content_type, "
    "(leased).content_encoding, (leased).headers, (leased).properties, (leased).queue"
)
#: Those in the form that `Dispatch` reads.
JOB_COLUMNS = "read_id, share, due, turn, NULL AS held, (leased).*"
_DELETION = "%(token)s, CAST(%(ids)s AS bigint[]), CAST(%(job_ids)s AS text[]), %(idle)s"
#: The seconds for which `LaneIndex` looks ahead.
_HORIZON = 1.0
#: `lease_rows` turns `synchronous_commit` off. Resetting it would lose a value that the session has set.
_SAVE_DURABILITY = "set_config('harness.durability', current_setting('synchronous_commit'), true)"
_RESTORE_DURABILITY = "set_config('synchronous_commit', current_setting('harness.durability'), true)"


class NotCovered(Exception):
    """A function is missing, or does not handle this case. Nothing was changed."""


class TransportFunctions:
    """The calls for one schema."""

    def __init__(self, tables: Tables) -> None:
        self._schema = tables.inbox.schema
        self._pauses = tables.pauses

    def search(self, sql: DirectSql, starts: Mapping[str, datetime | None], horizon: float) -> list[Any]:
        """Return what `LaneIndex` would find for each service, with `next_due` if that is within `horizon` seconds."""
        arguments = "CAST(%(services)s AS text[]), CAST(%(starts)s AS timestamptz[]), %(horizon)s"
        values = {"services": [*starts], "starts": [*starts.values()], "horizon": timedelta(seconds=horizon)}
        with self._calling(sql, "search_lanes") as function:
            return sql.all_rows(f"SELECT * FROM {function}({arguments})", values)

    def lease(
        self, sql: DirectSql, columns: str, values: Mapping[str, Any], *, is_durable: bool = False
    ) -> Sequence[Any]:
        """Lease rows. `values` has the `service`, `shares`, `limit`, `token`, `lease` and `longest`.

        The commit will not wait for the disk, unless `is_durable` keeps the setting of the caller's transaction.
        """
        if not capabilities.has(sql, self._pauses, "SELECT", per_job=True):
            raise NotCovered
        limits = f"%(limit)s, {leasing.BATCH_BYTES}"
        arguments = f"%(service)s, %(shares)s::json, {limits}, %(token)s, %(lease)s, %(longest)s"
        with self._calling(sql, "lease_rows") as function:
            call = f"{function}({arguments})"
            if is_durable:  # a PL/pgSQL function has run to its end before its first row is read
                query = f"SELECT {_SAVE_DURABILITY}; SELECT {columns}, {_RESTORE_DURABILITY} FROM {call}"
            else:
                query = f"SELECT {columns} FROM {call}"
            rows = sql.all_rows(query, dict(values))
        if is_durable and not rows:
            sql.first_row(f"SELECT {_RESTORE_DURABILITY}", {})
        if rows and rows[0].turn is None:
            raise NotCovered
        return rows

    def delete(
        self,
        sql: DirectSql,
        token: int,
        leases: Collection[Lease],
        idle_timeout: float | None = None,
        first: tuple[str, dict[str, Any]] | None = None,
    ) -> dict[Lease, Deletion]:
        """Like `Feeds.delete`. Without an `idle_timeout`, which marks an early acknowledgement, a crash can undo it.

        `first` is SQL to run before it in the same round trip, with its parameters.
        """
        values = _describe_deletion(token, leases, idle_timeout)
        with self._calling(sql, "delete_messages") as function:
            query = f"SELECT * FROM {function}({_DELETION})"
            if first is not None:
                query = f"{first[0]}; {query}"
                values |= first[1]
            return _read_deletions(leases, *sql.first_row(query, values))

    def start(
        self, sql: DirectSql, token: int, leases: Collection[Lease], idle_timeout: float, runs: Mapping[str, Any]
    ) -> tuple[dict[Lease, Deletion], list[str]]:
        """Like `delete`, for tracked tasks. Also return the IDs of the finished runs whose rows it has deleted.

        `runs` has the `copies` to store, the `timeout` of their leases and the IDs of the runs that have `finished`.
        """
        arguments = f"{_DELETION}, %(copies)s::json, %(timeout)s, %(finished)s"
        values = {**runs, **_describe_deletion(token, leases, idle_timeout)}
        # The function calls `delete_messages` with the privileges of this role.
        with self._calling(sql, "delete_messages"), self._calling(sql, "start_messages") as function:
            finished, *deleted = sql.first_row(f"SELECT * FROM {function}({arguments})", values)
        return _read_deletions(leases, *deleted), finished

    def send(self, sql: DirectSql, entries: Sequence[Entry], idle_timeout: float | None) -> set[Key]:
        """Insert jobs and outbox messages, and return the keys of the jobs that were new."""
        if any(entry.arrival.ordering_key is not None for entry in entries):
            raise NotCovered
        rows = dump_entries(entries)
        with self._calling(sql, "send_rows") as function:
            query = f"SELECT {function}(%(rows)s::json, %(idle)s)"
            [new] = sql.first_row(query, {"rows": rows, "idle": _interval(idle_timeout)})
        return {Key(*key) for key in new or ()}

    @contextmanager
    def _calling(self, sql: DirectSql, name: str) -> Iterator[str]:
        function = f"{self._schema}.{name}"
        if not capabilities.has(sql, f"{function}()", "EXECUTE", per_job=True):
            raise NotCovered
        try:
            yield function
        except DBAPIError as error:
            if sqlstate(error) not in (*NOT_MIGRATED, INSUFFICIENT_PRIVILEGE):
                raise
            capabilities.forget(sql)
            if name not in first_line(error):
                raise
            raise DatabaseUnavailable(first_line(error)) from error  # after a downgrade, the next attempt falls back


def search_lanes(
    database: Database, store: Store, progress: Mapping[str, SearchState], horizon: float = _HORIZON
) -> float:
    """Find the due lanes of these services and outboxes for their next batches. Raises DatabaseUnavailable.

    Return the seconds after which more rows are due, or else how far it has looked ahead.
    """
    plans = {service: state.plan_search() for service, state in progress.items()}
    index = store.get(_build_index)
    begin = partial(database.begin, "search_lanes")
    try:
        with database.autocommit("search_lanes") as sql:
            starts = {service: plan.start for service, plan in plans.items()}
            rows = store.get(TransportFunctions).search(sql, starts, horizon)
    except NotCovered:
        horizon = _HORIZON
        with begin() as session:
            for service, state in progress.items():
                index.search(session, service, state)
    else:
        for (service, state), found in zip(progress.items(), rows, strict=True):
            index.apply(plans[service], found, service, state, begin)
    for state in progress.values():
        state.is_searched = True
    return min([horizon, *(state.next_due for state in progress.values() if state.next_due is not None)])


def _build_index(tables: Tables) -> LaneIndex:
    return LaneIndex(tables.inbox)


def _describe_deletion(token: int, leases: Collection[Lease], idle_timeout: float | None) -> dict[str, Any]:
    rows = {"ids": [lease.id for lease in leases], "job_ids": [lease.job_id for lease in leases]}
    return {"token": token, "idle": _interval(idle_timeout), **rows}


def _read_deletions(
    leases: Collection[Lease], ids: list[int] | None, job_ids: list[str] | None, *transaction: Any
) -> dict[Lease, Deletion]:
    by_row = {(lease.id, lease.job_id): lease for lease in leases}
    return {by_row[row]: Deletion(*transaction) for row in zip(ids or (), job_ids or (), strict=True)}


def _interval(seconds: float | None) -> timedelta | None:
    return None if seconds is None else timedelta(seconds=seconds)

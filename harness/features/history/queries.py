"""SQL for the run history. A search scans the primary key's index, newest first, and rechecks what it finds."""

import math
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import batched
from typing import Any, NamedTuple

from sqlalchemy import func, text
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from harness.core.durations import clamp_time
from harness.features.history.batches import MAX_SPAN, PackedRuns, unpack
from harness.features.history.search import SearchRejected
from harness.features.history.values import INDEXED_PREFIX, RunFilter, StoredRun, build_keys, get_indexed_part, hash_id
from harness.outcomes.outcome import Pruned
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.tables import PageCursor, Tables

#: Index entries that one statement of a search returns.
CHUNK = 100
#: Batches that one statement of a search reads.
READ_AHEAD = 10
#: Batches that a search by ID prefix may read without finding a match in them.
MAX_MISSES = 60
#: Batches that one transaction deletes.
PRUNED_AT_ONCE = 1000
_ONE = "service = :service AND at = :at AND id = :id"
#: The history is not worth a wait for the disk or a standby, nor for a lock while it holds the shared connection.
_PREPARE_WRITE = (
    "SELECT clock_timestamp(), set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '100ms', true)"
)


class PrefixTooCostly(SearchRejected):
    """The index cannot narrow down the search for an ID prefix."""

    def __init__(self, prefix: str) -> None:
        if indexed := get_indexed_part(prefix):
            reason = f"too many IDs start with {indexed!r}. Enter the whole ID"
        else:
            reason = f"it is too short for a history of this size. Enter at least {INDEXED_PREFIX} characters"
        super().__init__(
            f"No recorded run has {prefix!r} as its whole ID or as an argument. It cannot be searched for as an ID "
            f"prefix, because {reason}, or narrow the time."
        )


class Found(NamedTuple):
    """A run, and its place in the order of all runs."""

    cursor: PageCursor
    run: StoredRun


@dataclass(frozen=True, slots=True)
class Usage:
    """The bytes of a service's history, in all and from the `recent_seconds` up to now, which are at most a day."""

    size: int
    recent_size: int
    recent_seconds: float


class RunBatches:
    """Statements on `run_batches`."""

    def __init__(self, tables: Tables) -> None:
        self.table = tables.run_batches
        self._name = self.table.fullname

    def is_available(self, session: Session, privileges: str = "SELECT") -> bool:
        """Return whether the table exists, and this role has `privileges` on it."""
        return capabilities.has(session, self.table, privileges)

    def add(self, session: Session, service: str, batches: list[PackedRuns]) -> None:
        """Store batches. Safe to repeat with the same objects if the commit is in doubt."""
        capabilities.require(session, self.table, "SELECT, INSERT", feature="harness_history")
        asked_at = datetime.now(UTC)
        database_now = session.execute(text(_PREPARE_WRITE)).one()[0]
        # The least correction that the round trip proves, so that synchronised clocks get none.
        skew = database_now - min(max(database_now, asked_at), datetime.now(UTC))
        rows = []
        for batch in batches:
            batch.at = batch.at or batch.end + skew
            rows.append({"service": service, "at": batch.at, "id": batch.id, "dropped": batch.dropped} | _pack(batch))
        session.execute(insert(self.table).on_conflict_do_nothing(), rows)

    def add_now(self, session: Session, service: str, batch_id: int, run: StoredRun) -> None:
        """Store one run as finished now, as part of a transaction that has other work."""
        batch = PackedRuns.of([run], run.finished_at, build_keys(run))
        row = {"service": service, "at": func.clock_timestamp(), "id": batch_id, "dropped": 0} | _pack(batch)
        session.execute(insert(self.table).values(row))

    def scan(
        self,
        session: Session,
        service: str,
        which: RunFilter,
        before: PageCursor | None = None,
        deadline: float = math.inf,
    ) -> Iterator[Found]:
        """Yield the matching runs, newest first, reading no further than the caller does.

        Raises:
            TimeoutError: The monotonic clock has passed `deadline`.
            PrefixTooCostly: More than `MAX_MISSES` batches had no match for the filter's `id_prefix`.
        """
        ends = [each for each in (which.until, before and before[0]) if each is not None]
        waiting: list[Found] = []
        misses = 0
        indexed = replace(which, id_prefix=get_indexed_part(which.id_prefix or ""))
        batches = self.find_batches(session, service, which, min(ends, default=None))
        for at, batch_id, data in self._fetch(session, service, batches):
            # The batches of several workers overlap, but none holds a run that finished after its own time.
            while waiting and waiting[-1].run.finished_at > at:
                yield waiting.pop()
            if time.monotonic() > deadline:
                raise TimeoutError
            runs = unpack(data, at)
            found = [Found((runs[index].finished_at, batch_id + index), runs[index]) for index in which.select(runs)]
            if which.id_prefix is not None and not found:
                # Only the caller's own runs count, or the error would disclose the IDs of other tenants.
                misses += bool(indexed.select(runs))
                if misses > MAX_MISSES:
                    raise PrefixTooCostly(which.id_prefix)
            waiting += [each for each in found if before is None or each.cursor < before]
            waiting.sort(key=lambda each: each.cursor)
        yield from reversed(waiting)

    def find_batches(
        self, session: Session, service: str, which: RunFilter, until: datetime | None = None
    ) -> Iterator[PageCursor]:
        """Yield the time and ID of each batch that may hold a match that finished by `until`, newest first."""
        if which.batches is not None:
            yield from which.batches
            return
        values: dict[str, Any] = {f"keys{index}": sorted(keys) for index, keys in enumerate(which.list_keys())}
        # coalesce() hides how rare a key is. The planner would read and sort the whole table instead of the index.
        has_keys = " AND ".join([_build_overlap(name, keys) for name, keys in values.items()] or ["true"])
        terms = f"service = :service AND coalesce({has_keys}, false)"
        if which.since is not None:
            terms += " AND at >= :since"
            values["since"] = clamp_time(which.since)
        last = None if until is None else (clamp_time(until) + MAX_SPAN, 2**63 - 1)
        while True:
            older = "" if last is None else "AND (at, id) < (:at, :id)"
            query = f"SELECT at, id FROM {self._name} WHERE {terms} {older} ORDER BY at DESC, id DESC LIMIT {CHUNK}"
            position = {} if last is None else {"at": last[0], "id": last[1]}
            rows = session.execute(text(query), values | position | {"service": service}).all()
            yield from ((row.at.astimezone(UTC), row.id) for row in rows)
            if len(rows) < CHUNK:
                return
            last = (rows[-1].at, rows[-1].id)

    def find_trees(self, session: Session, service: str, root_ids: Iterable[str]) -> list[PageCursor]:
        """Return the batches that may hold these tasks or their descendants, newest first.

        The keys are compared here, because PostgreSQL would compare each of a batch's with each of the many wanted.
        """
        if not (wanted := set(map(hash_id, root_ids))):
            return []
        query = text(f"SELECT at, id, keys FROM {self._name} WHERE service = :service ORDER BY at DESC, id DESC")
        rows = session.execute(query.execution_options(yield_per=CHUNK), {"service": service})
        return [(at.astimezone(UTC), batch_id) for at, batch_id, keys in rows if not wanted.isdisjoint(keys)]

    def sample(self, session: Session, service: str) -> Iterator[StoredRun]:
        """Yield the runs of the newest batches, and of some from throughout the last day."""
        query = f"""(SELECT at, id FROM {self._name} WHERE service = :service ORDER BY at DESC, id DESC LIMIT 50)
            UNION SELECT at, id FROM generate_series(now() - interval '24 h', now(), interval '30 min') moment,
            LATERAL (SELECT at, id FROM {self._name} WHERE service = :service AND at >= moment ORDER BY at LIMIT 1) b"""
        for at, batch_id in session.execute(text(query), {"service": service}).all():
            yield from self.read(session, service, (at, batch_id))

    def read(self, session: Session, service: str, batch: PageCursor) -> list[StoredRun]:
        """Return the runs of a batch."""
        return self._read(session, {"service": service, "at": batch[0], "id": batch[1]})

    def remove_runs(self, session: Session, service: str, batch: PageCursor, which: RunFilter) -> int:
        """Rewrite a batch without the matching runs and their keys, and return their number."""
        key = {"service": service, "at": batch[0], "id": batch[1]}
        runs = self._read(session, key, "FOR UPDATE")
        if removed := set(which.select(runs)):
            kept = [run for index, run in enumerate(runs) if index not in removed]
            # An emptied batch stays until it is pruned, with its count of dropped runs.
            # It gains no key: an earlier release indexed less, and all of today's might not fit in the index.
            stored = session.execute(text(f"SELECT keys FROM {self._name} WHERE {_ONE}"), key).scalar_one()
            rewritten = PackedRuns.of(kept, batch[0], set().union(*map(build_keys, kept)).intersection(stored))
            statement = f"UPDATE {self._name} SET size = :size, keys = :keys, runs = :runs WHERE {_ONE}"
            session.execute(text(statement), key | _pack(rewritten))
        return len(removed)

    def find_expiry(self, session: Session, service: str, ttl: float, max_bytes: int) -> datetime:
        """Return the time up to which batches are too old, or exceed the size together with the newer ones."""
        query = f"""SELECT greatest(now() - make_interval(secs => :ttl), (
            SELECT at FROM (
                SELECT at, sum(size) OVER (ORDER BY at DESC, id DESC) AS total FROM {self._name}
                WHERE service = :service AND (SELECT pg_total_relation_size(CAST(:table AS regclass))) > :max_bytes
            ) newer WHERE total > :max_bytes LIMIT 1
        ))"""
        values = {"service": service, "ttl": ttl, "max_bytes": max_bytes, "table": self._name}
        expiry: datetime = session.execute(text(query), values).scalar_one()
        return expiry

    def prune(self, session: Session, service: str, expiry: datetime, limit: int) -> int:
        """Delete the oldest `limit` batches up to `expiry`, and return their number."""
        statement = f"""WITH deleted AS (
                DELETE FROM {self._name} WHERE ctid = ANY(ARRAY(
                    SELECT ctid FROM {self._name} WHERE service = :service AND at <= :expiry ORDER BY at LIMIT :limit
                )) RETURNING 1
            ) SELECT count(*) FROM deleted"""
        return int(session.scalar(text(statement), {"service": service, "expiry": expiry, "limit": limit}) or 0)

    def find_oldest(self, session: Session, service: str) -> datetime | None:
        """Return the time of the oldest batch."""
        query = f"SELECT min(at) FROM {self._name} WHERE service = :service"
        oldest: datetime | None = session.scalar(text(query), {"service": service})
        return oldest

    def count_dropped(self, session: Session, service: str) -> tuple[int, datetime | None]:
        """Return the number of runs that workers could not record, and about when they last resumed."""
        query = f"SELECT coalesce(sum(dropped), 0), max(at) FROM {self._name} WHERE service = :service AND dropped > 0"
        count, last = session.execute(text(query), {"service": service}).one()
        return int(count), last

    def measure(self, session: Session, service: str) -> Usage:
        """Return the size and the growth of a service's history."""
        query = f"""SELECT coalesce(sum(size), 0), coalesce(sum(size) FILTER (WHERE at > now() - interval '24 h'), 0),
                coalesce(extract(epoch FROM now() - min(at)), 0)
            FROM {self._name} WHERE service = :service"""
        size, recent_size, age = session.execute(text(query), {"service": service}).one()
        return Usage(int(size), int(recent_size), min(float(age), 86_400.0))

    def _fetch(
        self, session: Session, service: str, batches: Iterator[PageCursor]
    ) -> Iterator[tuple[datetime, int, bytes]]:
        """Yield the time, ID and data of each batch that has not been pruned since it was found."""
        query = text(f"""
            SELECT wanted.at, wanted.id, runs
            FROM unnest(CAST(:times AS timestamptz[]), CAST(:ids AS bigint[])) AS wanted (at, id) CROSS JOIN LATERAL (
                SELECT runs FROM {self._name} WHERE service = :service AND at = wanted.at AND id = wanted.id OFFSET 0
            ) stored ORDER BY wanted.at DESC, wanted.id DESC""")
        for wanted in batched(batches, READ_AHEAD, strict=False):
            times, ids = map(list, zip(*wanted, strict=True))
            rows = session.execute(query, {"service": service, "times": times, "ids": ids}).all()
            yield from ((row.at.astimezone(UTC), row.id, bytes(row.runs)) for row in rows)

    def _read(self, session: Session, key: dict[str, Any], lock: str = "") -> list[StoredRun]:
        data = session.scalar(text(f"SELECT runs FROM {self._name} WHERE {_ONE} {lock}"), key)
        return [] if data is None else unpack(bytes(data), key["at"])  # it may have been pruned since it was found


def _build_overlap(parameter: str, keys: list[int]) -> str:
    """Return the fastest test for any of `keys`. It runs for every batch, and the order of the operands matters."""
    wanted = f"CAST(:{parameter} AS integer[])"
    return f"({wanted})[1] = ANY(keys)" if len(keys) == 1 else f"{wanted} && keys"


def _pack(batch: PackedRuns) -> dict[str, Any]:
    return {"size": batch.size, "keys": batch.keys, "runs": batch.data}


def prune_history(harness: Runtime) -> int:
    """Delete the batches beyond the history's age and size, even if it is off now, and return their number."""
    settings = harness.settings
    batches = harness.store.get(RunBatches)
    with harness.database.begin("prune_plan") as session:
        if not batches.is_available(session, "SELECT, DELETE"):
            return 0
        expiry = batches.find_expiry(session, settings.service, settings.history_ttl, settings.history_max_bytes)
    total = 0
    deleted = PRUNED_AT_ONCE
    while deleted == PRUNED_AT_ONCE:
        with harness.database.begin("prune_history") as session:
            harness.store.fence.set_lock_timeout(session, 5000)
            deleted = batches.prune(session, settings.service, expiry, PRUNED_AT_ONCE)
        total += deleted
    if total:
        harness.events.emit(Pruned(batches.table.name, total, settings.service))
    return total

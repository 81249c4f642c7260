"""List, count and reschedule a service's inbox and outbox rows for operators.

Each kind of wait is read through its own index range, so a few retries are found among a million scheduled jobs.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import lru_cache
from itertools import takewhile
from typing import Any, NamedTuple

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.arguments.message import Message, count_retries
from harness.core.errors import UsageError
from harness.core.text import clean
from harness.outcomes.state import STATES, TIMED, Wait
from harness.schema.relay_error import IN_FLIGHT, IS_PARKED, IS_WAITER, PARKED_KIND, is_waiting_for
from harness.schema.tables import (
    ALL_TENANTS,
    DUE,
    IN_OUTBOX,
    IS_RELATED,
    LANE,
    OUTBOX_ID,
    PRIORITY_CLASS,
    TASK_ID_KEY,
    PageCursor,
    Tables,
    Tenants,
    outbox_service,
)
from harness.store.inbox import Caps, dumps, load_message, loads
from harness.store.state import (
    IS_TASK_RETRY,
    NOW,
    STATE_COLUMNS,
    WAIT,
    Classifier,
    bind_caps,
    load_state,
    select_consumers,
    select_late_since,
)

#: Maximum number of rows that are counted of each kind.
MAX_COUNTED = 10_000
#: Maximum number of each task's rows that are searched for an ID prefix, and of the matches that are read.
MAX_PREFIXED = 60
MAX_PREFIX_MATCHES = 500
#: A queue with fewer rows than this is read by ID, because finding them in order could take a scan of all others.
SMALL_QUEUE = 500
#: Maximum number of rows that are read for a correlation ID.
MAX_RELATED = 1000
#: Maximum number of combinations of priority, job and queue that are read for the names of the queues.
MAX_ROUTES = 2000


def select_kinds(state: str | None, kind: Wait | None) -> tuple[Wait, ...]:
    """Return the kinds of a state, or just `kind`. Raises UsageError if they contradict each other."""
    if kind is None:
        return STATES[state] if state else ()
    if state and kind not in STATES[state]:
        raise UsageError(f"A {state} job waits for {' or '.join(STATES[state])}, never for {kind}.")
    return (kind,)


@dataclass(frozen=True, slots=True)
class JobFilter:
    """A selection of waiting jobs. Every given field must match.

    `lease` is the name that a job waits for, `newest` the highest row ID to include, and `tenants` the caller's scope.
    `kinds` leaves out the jobs that are known to be running, by adding their rows to `excluded`.
    """

    kinds: tuple[Wait, ...] = ()
    task: str | None = None
    queue: str | None = None
    tenant: str | None = None
    job_ids: tuple[str, ...] | None = None
    row_ids: tuple[int, ...] | None = None
    id_prefix: str | None = None
    ordering_key: str | None = None
    correlation_id: str | None = None
    lease: str | None = None
    newest: int | None = None
    tenants: Tenants = ALL_TENANTS
    excluded: tuple[int, ...] = ()

    @property
    def is_by_content(self) -> bool:
        """Whether a match would disclose an ID or a key."""
        values = (self.job_ids, self.id_prefix, self.ordering_key, self.correlation_id, self.lease)
        return any(value is not None for value in values)


class WaitCount(NamedTuple):
    """The jobs of one kind, counted up to `MAX_COUNTED`. The other fields are in seconds, and cover those counted."""

    kind: str
    jobs: int
    oldest: float
    next_in: float
    late: float

    @property
    def is_capped(self) -> bool:
        """Whether there may be more jobs, and older ones."""
        return self.jobs >= MAX_COUNTED


class StoredMessage(NamedTuple):
    """The message of a waiting job. A plain task has its own ID as `job_id`, and its retries as `attempts`."""

    job_id: str
    task: str
    tenant: str | None
    kind: Wait
    attempts: int
    created_at: datetime
    message: Message


class Movable(NamedTuple):
    """A locked row whose due time can be changed. A plain task has its own ID as `job_id`."""

    id: int
    job_id: str
    consumer: str
    task: str
    queue: str
    tenant: str | None
    ordering_key: str | None
    kind: Wait
    available_at: datetime
    outbox: bool
    has_run: bool
    headers: dict[str, Any]


_COLUMNS = f"""job_id, task, consumer, queue, tenant, ordering_key, attempts, deliveries, dispatches, letter_id,
    relay_error, created_at, extract(epoch FROM clock_timestamp() - created_at)::float8 AS age,
    failures -> -1 AS last_failure, extract(epoch FROM {DUE} - clock_timestamp())::float8 AS due_in,
    ({IN_FLIGHT} AND leased_until > {NOW}) AS leased, available_at, correlation_id,
    service <> :service AS outbox"""
#: Matches the rows whose last attempt has failed. A replay starts without attempts.
_HAS_FAILED = f"(attempts > 0 AND failures -> -1 ->> 'kind' IS DISTINCT FROM 'not_ready' OR {IS_TASK_RETRY})"
#: The waits of a retry: its backoff, and then the work that is ahead of it.
RETRY_WAITS = (Wait.attempt, Wait.relay, Wait.worker, Wait.lease)
_MESSAGE = ("body", "content_type", "content_encoding", "headers", "properties")
#: The columns whose hashes follow the sort key in `inbox_parked_idx`.
_HASHED = ("task", "queue", "tenant")
_COMPARED = (*_HASHED, "ordering_key", "correlation_id")
_SERVICES = (":service", ":outbox")
#: These statements are long, and finding their parameters takes longer than running most of them.
_parse = lru_cache(maxsize=256)(text)
#: The planner overestimates the classifier's subqueries, and would spend longer compiling them than running them.
_NO_JIT = text("SET LOCAL jit = off")


class WaitingJobs:
    """The operators' queries on `inbox`."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._consumers = select_consumers(tables)
        self._inbox = tables.inbox.fullname
        self._fences = tables.processed_jobs.fullname
        # A correlated subquery, because a join could make the planner scan all fences.
        self._is_claimed = f"""(
            SELECT state FROM {self._fences} f WHERE f.job_id = i.job_id AND f.consumer = i.consumer
        ) IS NOT DISTINCT FROM 'claimed'"""

    def find(
        self, session: Session, service: str, which: JobFilter, *, limit: int | None, after: PageCursor | None = None
    ) -> list[dict[str, Any]]:
        """Return matching rows, soonest first, each with its `message`, `current` state and `cursor` for `after`.

        `age` and `due_in` are in seconds, and `due_in` is negative once due.
        """
        which = self._narrow_to_queue(session, service, self._exclude_running(session, service, which))
        page = self._page(session, which, after is not None)
        at, row_id = after or (None, None)
        values = _values(service, which) | {"limit": limit, "at": at, "after": row_id}
        if not which.kinds and (which.job_ids, which.id_prefix, which.correlation_id) != (None, None, None):
            # Most IDs that are looked up are not waiting, and the classifier takes longer to plan than this to run.
            if not (rows := session.execute(_parse(page), values).all()):
                return []
            values |= {"found_ids": [row.id for row in rows], "found_at": [row.at for row in rows]}
            page = "SELECT * FROM unnest(CAST(:found_ids AS bigint[]), CAST(:found_at AS timestamptz[])) AS f (id, at)"
        return self._load(session, page, which.tenants, values)

    def find_messages(self, session: Session, service: str, which: JobFilter, *, limit: int) -> list[StoredMessage]:
        """Return the messages of the rows that `find` would. This is cheaper, because no job is classified."""
        which = self._narrow_to_queue(session, service, self._exclude_running(session, service, which))
        wait = Classifier.of(session, self._tables).wait
        query = f"""
            SELECT k.* FROM ({self._page(session, which, False)}) page CROSS JOIN LATERAL (
                SELECT job_id, task, queue, tenant, attempts, created_at, {wait} AS kind, service <> :service AS outbox,
                    {", ".join(_MESSAGE)}
                FROM {self._inbox} WHERE id = page.id OFFSET 0
            ) k ORDER BY page.at, page.id"""
        found = []
        for row in session.execute(_parse(query), _values(service, which) | {"limit": limit}):
            message = load_message(row)
            job_id = _get_id(row, message.headers) if row.outbox else row.job_id
            attempts = count_retries(message.headers) if row.outbox else row.attempts
            found.append(StoredMessage(job_id, row.task, row.tenant, Wait(row.kind), attempts, row.created_at, message))
        return found

    def find_in_order(self, session: Session, service: str, which: JobFilter, limit: int) -> list[dict[str, Any]]:
        """Like `find`, for the first jobs of `which.ordering_key` in the order in which they will run."""
        page = f"""SELECT id, sequence AS at FROM {self._inbox}
            WHERE service = :service AND sequence IS NOT NULL {self._terms(which, ":service")}
            ORDER BY sequence LIMIT :limit"""
        return self._load(session, page, which.tenants, _values(service, which) | {"limit": limit})

    def find_ids(self, session: Session, service: str, which: JobFilter, limit: int) -> list[int]:
        """Return the row IDs of the first matches."""
        which = self._narrow_to_queue(session, service, self._exclude_running(session, service, which))
        page = self._page(session, which, False)
        return list(session.scalars(text(page), _values(service, which) | {"limit": limit}))

    def count(self, session: Session, service: str, tenants: Tenants, limit: int | None = None) -> dict[str, WaitCount]:
        """Count the rows of each kind that has any."""
        which = self._exclude_running(session, service, JobFilter(tuple(Wait), tenants=tenants))
        query = f"""
            SELECT kind, least(count(*), :limit), extract(epoch FROM now() - min(created_at))::float8,
                extract(epoch FROM min(at) - now())::float8, extract(epoch FROM now() - min(at))::float8
            FROM ({self._arms(session, which, False, ", created_at", ordered=False)}) job GROUP BY kind"""
        rows = session.execute(_parse(query), _values(service, which) | {"limit": limit or MAX_COUNTED})
        return {row.kind: WaitCount(*row) for row in rows}

    def count_by_task(self, session: Session, service: str, kind: Wait, tenants: Tenants) -> Sequence[Row[Any]]:
        """Count the first rows of one kind by task, most first, as `task`, `queue`, `kind`, `jobs` and `since`.

        `example` is the ID of one of them.
        """
        which = self._exclude_running(session, service, JobFilter((kind,), tenants=tenants))
        since = "at" if kind is Wait.broker else "created_at"
        query = _group_by_task(self._arms(session, which, False, ", created_at, task, queue"), since)
        return session.execute(_parse(query), _values(service, which) | {"limit": MAX_COUNTED}).all()

    def count_retries(
        self, session: Session, service: str, tenants: Tenants, limit: int | None = None
    ) -> Sequence[Row[Any]]:
        """Like `count_by_task`, for the retries in any of `RETRY_WAITS`. `kind` is a task's most common wait.

        No index has the retries whose backoff has ended, so they are looked for among `limit` rows of each wait.
        A plain task's message that a worker has fetched is left out, because that worker reports it.
        """
        which = self._exclude_running(session, service, JobFilter((Wait.attempt, Wait.lease), tenants=tenants))
        columns = f", created_at, task, queue, {_HAS_FAILED} AS has_failed"
        select = f"SELECT id, {DUE} AS at, {WAIT} AS kind {columns} FROM {self._inbox}"
        parked = self._arms(session, which, False, columns)
        published = f"""SELECT sent.* FROM unnest({self._consumers}) AS name CROSS JOIN LATERAL (
                {select} WHERE service = :service AND consumer = name AND {IN_FLIGHT} {self._terms(which, ":service")}
                LIMIT :limit
            ) sent WHERE kind = '{Wait.worker}'"""
        # A retry joins a backlog at its end. With the kind inside the limit, PostgreSQL would sort the whole backlog.
        due = (
            f"""SELECT * FROM ({select} WHERE service = {each} {self._terms(which, each)} AND {DUE} <= {NOW}
                ORDER BY {DUE} DESC LIMIT :limit) newest WHERE kind = '{Wait.relay}'"""
            for each in _SERVICES
        )
        rows = " UNION ALL ".join([parked, published, *due])
        query = _group_by_task(
            f"SELECT * FROM ({rows}) found WHERE has_failed OR kind = '{Wait.attempt}'", "created_at"
        )
        return session.execute(_parse(query), _values(service, which) | {"limit": limit or MAX_COUNTED}).all()

    def count_late(self, session: Session, service: str, tenants: Tenants, caps: Caps) -> tuple[int, float]:
        """Count the first rows that the relay should have published, and return that with the longest delay."""
        which = JobFilter((Wait.relay,), tenants=tenants)
        late = f", {select_late_since(self._tables)} AS late_since"
        query = f"""
            SELECT least(count(late_since), :limit), coalesce(extract(epoch FROM now() - min(late_since)), 0)::float8
            FROM ({self._arms(session, which, False, late, ordered=False)}) job"""
        values = _values(service, which) | bind_caps(caps) | {"limit": MAX_COUNTED}
        jobs, seconds = session.execute(_parse(query), values).one()
        return jobs, seconds

    def total(self, session: Session, service: str, which: JobFilter) -> int:
        """Count every match."""
        which = self._exclude_running(session, service, which)
        wait = Classifier.of(session, self._tables).wait
        parts = (f"(SELECT count(*) FROM {self._inbox} WHERE {self._where(which, each, wait)})" for each in _SERVICES)
        return int(session.scalar(text(f"SELECT {' + '.join(parts)}"), _values(service, which)) or 0)

    def list_queues(self, session: Session, services: Sequence[str]) -> Sequence[Row[Any]]:
        """Return a `queue` and one of its `task`s for each route of these services' rows, at one probe each."""
        route = f"{PRIORITY_CLASS}, {LANE['consumer']}, {LANE['queue']}"
        routes = f"SELECT service, {route}, queue, task FROM {self._inbox}"
        query = f"""
            WITH RECURSIVE route (of_service, of_priority, of_consumer, of_queue, name, example) AS (
                SELECT first.* FROM unnest(CAST(:services AS text[])) AS wanted
                CROSS JOIN LATERAL ({routes} WHERE service = wanted ORDER BY {route} LIMIT 1) first
                UNION ALL
                SELECT next.* FROM route CROSS JOIN LATERAL (
                    {routes} WHERE service = of_service AND ({route}) > (of_priority, of_consumer, of_queue)
                    ORDER BY {route} LIMIT 1
                ) next
            ) SELECT name AS queue, example AS task FROM route LIMIT {MAX_ROUTES}"""
        return session.execute(_parse(query), {"services": [*services]}).all()

    def lock_movable(self, session: Session, service: str, which: JobFilter) -> list[Movable]:
        """Lock the matching rows, except those that are published or running."""
        found = []
        wait = Classifier.of(session, self._tables).wait
        for each in _SERVICES:
            query = f"""
                SELECT id, job_id, consumer, task, queue, tenant, ordering_key, {wait} AS kind, available_at,
                    service <> :service AS outbox, attempts > 0 OR letter_id IS NOT NULL AS has_run, headers
                FROM {self._inbox} i WHERE {self._where(which, each, wait)}
                AND NOT ({IN_FLIGHT} AND leased_until > clock_timestamp()) AND NOT {self._is_claimed}
                FOR UPDATE SKIP LOCKED"""
            for row in session.execute(text(query), _values(service, which)):
                headers = {}
                with suppress(ValueError, AssertionError):  # an unreadable row becomes a dead letter when it is due
                    headers = loads(bytes(row.headers))
                job_id = _get_id(row, headers) if row.outbox else row.job_id
                found.append(Movable(*row)._replace(job_id=job_id, kind=Wait(row.kind), headers=headers))
        return sorted(found, key=lambda row: row.id)

    def set_due(self, session: Session, rows: Sequence[Movable], at: datetime, *, only_earlier: bool = False) -> None:
        """Set the due time of locked rows. A job that is held is checked again at that time.

        An outbox message loses its own ETA, until which its worker would otherwise hold it. With `only_earlier`,
        a row that was due before `at` keeps that time, which is its place in the queue.
        """
        due = "least(i.available_at, :at)" if only_earlier else ":at"
        statement = f"""
            UPDATE {self._inbox} i SET available_at = {due}, leased_until = NULL, relay_error = NULL,
                headers = coalesce(moved.headers, i.headers)
            FROM unnest(CAST(:ids AS bigint[]), CAST(:headers AS bytea[])) AS moved (id, headers)
            WHERE i.id = moved.id AND i.id = ANY(CAST(:ids AS bigint[]))"""
        headers = [
            dumps(row.headers | {"eta": None}) if row.outbox and row.headers.get("eta") else None for row in rows
        ]
        if rows:
            session.execute(text(statement), {"at": at, "ids": [row.id for row in rows], "headers": headers})

    def _load(self, session: Session, page: str, tenants: Tenants, values: dict[str, Any]) -> list[dict[str, Any]]:
        classifier = Classifier.of(session, self._tables)
        query = f"""
            SELECT page.at, k.*, {STATE_COLUMNS}, {classifier.select_blocker(tenants)}
            FROM ({page}) page CROSS JOIN LATERAL (
                SELECT id, {_COLUMNS}, {", ".join(_MESSAGE)} FROM {self._inbox} WHERE id = page.id OFFSET 0
            ) k {classifier.joins} ORDER BY page.at, page.id"""
        session.execute(_NO_JIT)
        result = session.execute(_parse(query), values)
        found = []
        names = [*takewhile(lambda name: name not in _MESSAGE, result.keys())]
        for row in result.all():
            seen = dict(zip(names, row, strict=False))
            message = load_message(row)
            current = load_state(row)
            if seen["outbox"]:
                seen["job_id"] = _get_id(row, message.headers)
                seen["attempts"] = count_retries(message.headers)
            seen |= {"kind": row.wait, "claimed": current.is_claimed, "running": current.is_running}
            seen |= {"message": message, "current": current, "cursor": (seen.pop("at"), seen.pop("id"))}
            found.append(seen)
        return found

    def _exclude_running(self, session: Session, service: str, which: JobFilter) -> JobFilter:
        """Leave the rows of running jobs out of a selection by kind. A row that was set aside is never one of them."""
        if {*which.kinds}.isdisjoint((Wait.worker, Wait.relay, *TIMED)):
            return which
        query = Classifier.of(session, self._tables).select_running_rows()
        session.execute(_NO_JIT)
        # A published row waits for a worker or the relay, so other selections need not classify those.
        published = 0 if {*which.kinds}.isdisjoint((Wait.worker, Wait.relay)) else MAX_COUNTED
        return replace(which, excluded=tuple(session.scalars(_parse(query), {"service": service, "limit": published})))

    def _narrow_to_queue(self, session: Session, service: str, which: JobFilter) -> JobFilter:
        """Add the row IDs of a small queue to its filter. The relay's index finds them with two probes per task."""
        if which.queue is None or which.row_ids is not None:
            return which
        route = f"{PRIORITY_CLASS}, {LANE['consumer']}"
        routes = f"SELECT service, {route} FROM {self._inbox}"
        query = f"""
            WITH RECURSIVE route (of_service, of_priority, of_consumer) AS (
                SELECT first.* FROM unnest(ARRAY[:service, :outbox]) AS name
                CROSS JOIN LATERAL ({routes} WHERE service = name ORDER BY {route} LIMIT 1) first
                UNION ALL
                SELECT next.* FROM route CROSS JOIN LATERAL (
                    {routes} WHERE service = of_service AND ({route}) > (of_priority, of_consumer)
                    ORDER BY {route} LIMIT 1
                ) next
            ) SELECT ARRAY(
                SELECT id FROM route CROSS JOIN LATERAL (
                    SELECT id FROM {self._inbox} WHERE (service, {route}) = (of_service, of_priority, of_consumer)
                    AND {LANE["queue"]} = hashtext(:queue) ORDER BY {LANE["tenant"]}, {DUE} LIMIT :limit
                ) queued LIMIT :limit
            )"""
        ids = session.execute(_parse(query), _values(service, which) | {"limit": SMALL_QUEUE}).scalar_one()
        return replace(which, row_ids=tuple(ids)) if len(ids) < SMALL_QUEUE else which

    def _page(self, session: Session, which: JobFilter, has_cursor: bool) -> str:
        return f"SELECT id, at FROM ({self._arms(session, which, has_cursor)}) job ORDER BY at, id LIMIT :limit"

    def _arms(
        self, session: Session, which: JobFilter, has_cursor: bool, columns: str = "", *, ordered: bool = True
    ) -> str:
        """Return a union of index scans, each with up to `:limit` rows of `id`, `at`, `kind` and `columns`.

        A count passes `ordered=False`, which avoids sorting published rows, and a fan-out's rows of one due time.
        """

        def arm(kind: str, at: str, where: str, source: str = self._inbox) -> str:
            after = f"AND ({at}, id) > (:at, :after)" if has_cursor else ""
            order = f"ORDER BY {at}, id" if ordered else f"ORDER BY {at}" if source == self._inbox else ""
            rows = f"SELECT id, {at} AS at, {kind} AS kind {columns} FROM {source} WHERE {where} {after}"
            return f"({rows} {order} LIMIT :limit)"

        classifier = Classifier.of(session, self._tables)
        wait = classifier.wait
        # A queue's rows keep their order, and so their cursors, whether or not it is small.
        by_id = (which.job_ids, None if which.queue else which.row_ids, which.id_prefix, which.correlation_id)
        if any(each is not None for each in by_id) or not (which.kinds or which.task or which.queue or which.tenant):
            return " UNION ALL ".join(arm(wait, DUE, self._where(which, each, wait)) for each in _SERVICES)
        # The penalty for an unavoidable scan would otherwise make a later statement compile with JIT.
        session.execute(text("SET LOCAL enable_seqscan = off; SET LOCAL jit = off"))
        arms = []
        for service in _SERVICES:
            mine = f"service = {service} {self._terms(which, service)}"
            for kind in which.kinds or Wait:
                name = f"text '{kind}'"
                if kind is Wait.relay:
                    arms.append(arm(name, DUE, f"{mine} AND {DUE} <= {NOW} AND {WAIT} = '{kind}'"))
                elif kind is Wait.worker:  # OFFSET keeps the planner from looking for them among the scheduled rows
                    sent = f"SELECT * FROM {self._inbox} WHERE {mine} AND {IN_FLIGHT} OFFSET 0"
                    arms.append(arm(name, "leased_until", f"leased_until > {NOW}", f"({sent}) sent"))
                elif kind is Wait.sender:
                    arms.append(arm(name, "available_at", f"{mine} AND {classifier.is_sent_early}"))
                elif service == ":outbox" and kind in (Wait.time, Wait.attempt):
                    # The index does not tell a plain task's retry from a scheduled one, so only the soonest are read.
                    parked = f"{mine} AND {IS_PARKED} AND {PARKED_KIND} = '{Wait.time}' {_hash_terms(which)}"
                    parked += f" AND available_at > {NOW}"
                    if kind is Wait.time:
                        arms.append(arm(name, "available_at", f"{parked} AND NOT {IS_TASK_RETRY}"))
                    else:
                        parked += " AND available_at >= :at" if has_cursor else ""
                        first = f"SELECT * FROM {self._inbox} WHERE {parked} ORDER BY available_at LIMIT {MAX_COUNTED}"
                        arms.append(arm(name, "available_at", IS_TASK_RETRY, f"({first}) soonest"))
                else:
                    timed = f"AND available_at > {NOW} AND NOT {classifier.is_sent_early}" if kind in TIMED else ""
                    parked = f"{IS_PARKED} AND {PARKED_KIND} = '{kind}' {timed} {_hash_terms(which)}"
                    arms.append(arm(name, "available_at", f"{mine} AND {parked}"))
            if {*(which.kinds or Wait)} & {*TIMED}:  # a wait of up to a second is not in the index of parked rows
                brief = f"{DUE} > {NOW} AND {DUE} <= {NOW} + interval '1 s' AND NOT {IS_PARKED}"
                brief += f" AND leased_until IS NULL AND NOT {classifier.is_sent_early}"
                arms.append(arm(WAIT, DUE, f"{self._where(which, service, WAIT)} AND {brief}"))
        return " UNION ALL ".join(arms)

    def _where(self, which: JobFilter, service: str, wait: str) -> str:
        kinds = f"AND {wait} = ANY(:kinds)" if which.kinds else ""
        return f"service = {service} {self._terms(which, service)} {kinds}"

    def _terms(self, which: JobFilter, service: str) -> str:
        """Return the conditions for every field but `kinds`."""
        terms = [f"{name} = :{name}" for name in _COMPARED if getattr(which, name) is not None]
        if which.row_ids is not None:
            terms.append("id = ANY(CAST(:row_ids AS bigint[]))")
        if which.job_ids is not None and service == ":outbox":
            terms.append(f"""id = ANY(ARRAY(
                SELECT id FROM unnest(CAST(:id_headers AS bytea[])) AS wanted (header) CROSS JOIN LATERAL (
                    SELECT id, job_id, headers FROM {self._inbox}
                    WHERE {IN_OUTBOX} AND {OUTBOX_ID} = {TASK_ID_KEY.format("header")} OFFSET 0
                ) near WHERE position(header IN headers) > 0 OR job_id = ANY(CAST(:job_ids AS text[]))
            ))""")
        elif which.job_ids is not None:
            terms.append(f"consumer = ANY({self._consumers}) AND job_id = ANY(CAST(:job_ids AS text[]))")
        if service == ":outbox" and (which.id_prefix, which.correlation_id) != (None, None):
            terms.append("false")  # its rows have no ID of their own that operators know
        elif which.id_prefix is not None:  # the inner query reads only the index, and puts an exact match first
            terms.append(f"""id = ANY(ARRAY(
                SELECT id FROM (
                    SELECT name, job_id FROM unnest({self._consumers}) AS name CROSS JOIN LATERAL (
                        SELECT job_id FROM {self._inbox} WHERE consumer = name AND job_id >= :id_prefix
                        ORDER BY job_id LIMIT {MAX_PREFIXED}
                    ) each WHERE starts_with(job_id, :id_prefix) ORDER BY job_id COLLATE "C"
                ) near CROSS JOIN LATERAL (
                    SELECT id, service, tenant FROM {self._inbox}
                    WHERE consumer = name AND job_id = near.job_id OFFSET 0
                ) job WHERE service = :service {which.tenants.sql("tenant")} LIMIT {MAX_PREFIX_MATCHES}
            ))""")
        elif which.correlation_id is not None:
            terms.append(f"""id = ANY(ARRAY(
                (
                    SELECT id FROM {self._inbox} WHERE service = :service AND correlation_id = :correlation_id
                    AND {IS_RELATED} {which.tenants.sql("tenant")} LIMIT {MAX_RELATED}
                ) UNION ALL
                SELECT id FROM {self._inbox} WHERE consumer = ANY({self._consumers}) AND job_id = :correlation_id
            ))""")
        if which.lease is not None:
            terms.append(f"{IS_WAITER} AND {is_waiting_for(':lease')}")
        if which.excluded:
            terms.append("id <> ALL(CAST(:excluded AS bigint[]))")
        if which.newest is not None:
            terms.append("id <= :newest")
        return " ".join([*(f"AND {term}" for term in terms), which.tenants.sql("tenant")])


def _group_by_task(rows: str, since: str) -> str:
    return f"""
        SELECT task, min(queue) AS queue, count(*) AS jobs, min({since}) AS since, max(id) AS example,
            mode() WITHIN GROUP (ORDER BY kind) AS kind
        FROM ({rows}) job GROUP BY task ORDER BY jobs DESC, task"""


def _get_id(row: Row[Any], headers: dict[str, Any]) -> str:
    """Return an outbox row's task ID, by which operators know it, or else the row's own `job_id`."""
    task_id = headers.get("id")
    return clean(task_id) if task_id and isinstance(task_id, str) else str(row.job_id)


def _hash_terms(which: JobFilter) -> str:
    """Return conditions that `inbox_parked_idx` checks without reading the rows."""
    terms = [f"AND hashtext({name}) = hashtext(:{name})" for name in _HASHED if getattr(which, name) is not None]
    if len(which.tenants.names or ()) == 1 and not which.tenants.unowned:
        terms.append("AND hashtext(tenant) = hashtext((CAST(:tenants AS text[]))[1])")
    return " ".join(terms)


def _values(service: str, which: JobFilter) -> dict[str, Any]:
    fields = ((name, getattr(which, name)) for name in JobFilter.__dataclass_fields__)
    values = {name: [*value] if isinstance(value, tuple) else value for name, value in fields}
    values["id_headers"] = [dumps({"id": job_id})[1:-1] for job_id in which.job_ids or ()]
    values["kinds"] = [str(kind) for kind in which.kinds]
    return values | which.tenants.parameters | {"service": service, "outbox": outbox_service(service)}

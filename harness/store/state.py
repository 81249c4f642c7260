"""The SQL that classifies a job. No other query or function interprets a job's rows.

`Classifier.wait` says what an inbox row waits for. It reads only that row, so it can be applied to the whole inbox.
The classifier adds the job's other rows, and yields the columns of a `CurrentState`.
"""

import json
from collections.abc import Iterable
from functools import cache, lru_cache
from typing import Any

from sqlalchemy import Table, TextClause
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm import Session

from harness.failures.failure import Reason
from harness.outcomes.state import Blocker, CurrentState, JobState, Wait
from harness.schema import capabilities
from harness.schema.relay_error import (
    AWAITED_NAME,
    IN_FLIGHT,
    IS_HELD_BY_TRANSACTION,
    IS_PAUSED,
    IS_SET_ASIDE,
    IS_WAITER,
    PARKED_KIND,
    WAITS_FOR,
)
from harness.schema.tables import DUE, IN_OUTBOX, OUTBOX_ID, Tables, Tenants, outbox_service
from harness.store.enqueue import Statement, with_texts
from harness.store.fence import FenceState
from harness.store.inbox import Caps
from harness.store.leases.holders import LOCK, RUN
from harness.store.leases.locks import LABELS
from harness.store.senders import WAITS_FOR_SENDER, SenderWaits

#: Seconds without a report after which a worker is taken to be gone.
ALIVE = 45
#: The current time. `now()` is stale in a long transaction, and `clock_timestamp()` cannot search an index.
NOW = "statement_timestamp()"
#: Matches the retry of a plain task, which is a new message that counts the earlier attempts in a header.
IS_TASK_RETRY = f"""({IN_OUTBOX} AND encode(headers, 'escape') ~ '"retries":[1-9]')"""
#: The `Wait` of an inbox row, with `Wait.time` in place of `Wait.sender`, whose column older schemas lack.
WAIT = f"""CASE
    WHEN {IN_FLIGHT} THEN CASE WHEN leased_until > {NOW} THEN '{Wait.worker}' ELSE '{Wait.relay}' END
    WHEN {IS_SET_ASIDE} OR available_at > {NOW} THEN CASE
        WHEN {IS_TASK_RETRY} AND {PARKED_KIND} = '{Wait.time}' THEN '{Wait.attempt}' ELSE {PARKED_KIND} END
    ELSE '{Wait.relay}' END"""
#: The time from which an inbox row's age counts: its ETA until it has failed. NULL during a pause, which is deliberate,
#: and while a worker has a plain task's message, as with a broker.
AGED_FROM = f"""CASE
    WHEN {IS_PAUSED} OR ({IN_OUTBOX} AND {IN_FLIGHT} AND leased_until > {NOW}) THEN NULL
    WHEN attempts = 0 THEN greatest(created_at, available_at) ELSE created_at END"""

# In the SQL below, `i` is the job's inbox row, `f` its fence, `d` its newest dead letter, `p` its progress, `o` its
# outcome, `h` its lease and `r` its worker's report.

#: A job counts as running while its claim or its run's own lease lasts. Any other lease, or a worker's report, may be
#: left from an earlier run, and counts only while the row has been published since the last outcome.
_IS_RUNNING = f"""CASE
    WHEN h.is_own THEN h.expires_at > {NOW}
    WHEN p.run IS NOT NULL THEN false
    WHEN f.state = '{FenceState.CLAIMED}' THEN i.available_at > {NOW}
    ELSE i.is_dispatched AND (h.worker IS NOT NULL OR r.report IS NOT NULL) END"""
#: A job's fence may be pruned before its other rows.
_IS_FORGOTTEN = f"f.state IS NULL AND i.id IS NULL AND ({_IS_RUNNING}) IS NOT TRUE"
_STATE = f"""CASE
    WHEN f.state = '{FenceState.DONE}' OR (o.done AND {_IS_FORGOTTEN}) THEN '{JobState.done}'
    WHEN f.state = '{FenceState.DEAD}' OR (d.id IS NOT NULL AND {_IS_FORGOTTEN})
    THEN CASE d.reason WHEN '{Reason.revoked}' THEN '{JobState.cancelled}' ELSE '{JobState.failed}' END
    WHEN o.binding THEN '{JobState.cancelled}'
    WHEN {_IS_RUNNING} THEN '{JobState.running}'
    ELSE '{JobState.waiting}' END"""
# The fence of a successful job holds the time at which its transaction began, so the outcome row comes first.
_SINCE = f"""CASE
    WHEN s.state = '{JobState.running}' THEN coalesce(
        h.acquired_at, CASE f.state WHEN '{FenceState.CLAIMED}' THEN f.processed_at END,
        to_timestamp(CAST(r.report ->> 'started' AS float8))
    )
    WHEN s.state <> '{JobState.waiting}'
    THEN coalesce(CASE WHEN o.binding OR o.done THEN o.updated_at END, f.processed_at, d.updated_at)
    WHEN i.id IS NULL OR i.available_at > {NOW}
    THEN coalesce(f.processed_at, i.created_at, p.attempted_at, o.updated_at)
    ELSE greatest(i.created_at, CASE i.wait WHEN '{Wait.relay}' THEN i.due ELSE i.available_at END) END"""
#: The columns that `load_state` reads.
STATE_COLUMNS = f"""s.state, {_SINCE} AS since, i.wait, i.lease,
    CASE s.state WHEN '{JobState.running}' THEN coalesce(h.worker, r.report ->> 'worker') END AS running_on,
    f.state IS NOT DISTINCT FROM '{FenceState.CLAIMED}' AS claimed"""


class Classifier:
    """Builds the SQL that classifies jobs of the service `:service`. The `unreadable` tables are treated as empty."""

    def __init__(self, tables: Tables, unreadable: frozenset[Table] = frozenset(), has_senders: bool = False) -> None:
        self.tables = tables
        #: Matches the inbox rows that `WAIT` and `PARKED_KIND` take for scheduled ones, but that wait for a sender.
        self.is_sent_early = (
            f"({WAITS_FOR_SENDER} AND sender_until > {NOW} AND leased_until IS NULL AND relay_error IS NULL)"
            if has_senders
            else "false"
        )
        #: The `Wait` of an inbox row.
        self.wait = f"CASE WHEN {self.is_sent_early} THEN '{Wait.sender}' ELSE {WAIT} END"
        self._unreadable = unreadable
        self._inbox = tables.inbox.fullname
        #: A query for the `task`, `job_id` and `report` of each job that a worker has reported as running.
        self._reports = f"""
            SELECT job ->> 'task' AS task, job ->> 'job_id' AS job_id, job ->> 'tenant' AS tenant,
                jsonb_build_object('worker', status -> 'name', 'started', job -> 'started') AS report
            FROM (
                SELECT DISTINCT ON (status ->> 'name') status FROM {self._source(tables.workers)} w
                WHERE service = :service AND seen_at > {NOW} - interval '{ALIVE} s'
                ORDER BY status ->> 'name', seen_at DESC
            ) latest, jsonb_array_elements(status -> 'running') job"""
        #: Joins the rows of the job `k.job_id` of `k.consumer`, from which `STATE_COLUMNS` can then be selected.
        self.joins = self._build_joins()
        self._read = cache(self._build_read)

    @staticmethod
    def of(session: Session, tables: Tables) -> Classifier:
        """Return the classifier for the tables that the session's role may read."""
        optional = (tables.holders, tables.job_progress, tables.job_outcomes, tables.workers)
        unreadable = frozenset(t for t in optional if not capabilities.has(session, t, "SELECT"))
        return _get_classifier(tables, unreadable, capabilities.has(session, f"{SenderWaits(tables).function}()"))

    def _source(self, table: Table) -> str:
        if table not in self._unreadable:
            return table.fullname
        dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
        nulls = (f'CAST(NULL AS {column.type.compile(dialect)}) AS "{column.name}"' for column in table.c)
        return f"(SELECT {', '.join(nulls)} WHERE false)"

    def _build_joins(self) -> str:
        def join(table: Table, alias: str, rest: str = "", columns: str = "") -> str:
            # LATERAL with a LIMIT keeps the planner from hashing a whole table for a long list of IDs.
            rows = f"{self._source(table)} x WHERE x.job_id = k.job_id AND x.consumer = k.consumer {rest}"
            return f"LEFT JOIN LATERAL (SELECT *{columns} FROM {rows} LIMIT 1) {alias} ON true"

        t = self.tables
        of_row = f""", {self.wait} AS wait, {DUE} AS due,
            relay_error IS NULL AND (dispatches > 0 OR leased_until IS NOT NULL) AS is_dispatched,
            task || ' ' || CASE WHEN {IN_OUTBOX} THEN {OUTBOX_ID} ELSE job_id END AS reported_as,
            CASE WHEN {IS_WAITER} THEN {AWAITED_NAME} END AS lease"""
        is_own = f"(x.name = '{RUN}' AND x.generation IN (p.run, i.generation)) IS TRUE"
        lease = f"AND ({is_own} OR x.expires_at > {NOW}) ORDER BY is_own DESC, x.expires_at DESC"
        # The subquery is uncorrelated, so it runs at most once in a statement.
        reports = f"(SELECT jsonb_object_agg(task || ' ' || job_id, report) FROM ({self._reports}) reported)"
        return f"""
            {join(t.processed_jobs, "f")} {join(t.inbox, "i", columns=of_row)}
            {join(t.dead_letters, "d", "AND x.service = :service ORDER BY x.id + 0 DESC")}
            {join(t.job_progress, "p")} {join(t.job_outcomes, "o")}
            {join(t.holders, "h", lease, f", {is_own} AS is_own")}
            CROSS JOIN LATERAL (
                SELECT CASE WHEN i.is_dispatched THEN {reports} -> i.reported_as END AS report OFFSET 0
            ) r CROSS JOIN LATERAL (SELECT {_STATE} AS state OFFSET 0) s"""

    def select_blocker(self, tenants: Tenants) -> str:
        """Return a column for `load_state` to follow `STATE_COLUMNS`: the blocker's kind and name, within `tenants`."""
        t = self.tables
        mine = f"x.service = :service {tenants.sql('x.tenant')}"
        letter = f"""
            SELECT CASE WHEN x.id IS DISTINCT FROM i.letter_id THEN ARRAY['dead_letter', CAST(x.id AS text)] END
            FROM {t.order_places.fullname} place JOIN {t.dead_letters.fullname} x ON x.id = place.letter_id
            WHERE place.service = :service AND place.ordering_key = i.ordering_key AND place.blocks
            AND {mine} AND x.resolved_at IS NULL ORDER BY place.sequence LIMIT 1"""
        oldest = f"""SELECT CASE WHEN x.id <> i.id THEN ARRAY['job', x.job_id] END FROM {self._inbox} x
            WHERE {mine} AND x.ordering_key = i.ordering_key AND x.sequence IS NOT NULL ORDER BY x.sequence LIMIT 1"""
        holder = f"""SELECT ARRAY['job', x.job_id] FROM {self._source(t.holders)} x
            WHERE {mine} AND x.name = i.lease ORDER BY x.acquired_at LIMIT 1"""
        # An atomic job's lock is not a lease. The subquery is uncorrelated, so `pg_locks` is read at most once.
        labels = f"""SELECT jsonb_object_agg(label.name, x.job_id) FROM ({LABELS}) label
            JOIN ({self._reports}) x ON hashtext(x.job_id) = label.job_id {tenants.sql("x.tenant")}"""
        locker = f"""SELECT ARRAY['job', found] FROM (
                SELECT ({labels}) ->> CAST(hashtext(:service || '/' || i.lease) AS text) AS found
                WHERE starts_with(i.lease, '{LOCK}:') OFFSET 0
            ) labelled WHERE found IS NOT NULL"""
        return f"""CASE
            WHEN i.{IS_HELD_BY_TRANSACTION} THEN ARRAY['transaction']
            WHEN i.wait = '{Wait.turn}' THEN coalesce(({letter}), ({oldest}))
            WHEN i.wait = '{Wait.lease}' THEN coalesce(({holder}), ({locker}))
            WHEN i.wait = '{Wait.pause}' THEN ARRAY['pause'] END AS blocker"""

    def read(self, service: str, job_ids: Iterable[str], columns: str = "") -> Statement:
        """Read each consumer's job with one of these IDs, in one snapshot: its key, `STATE_COLUMNS` and `columns`."""
        return Statement(self._read(columns), {"service": service, "ids": json.dumps(sorted(set(job_ids)))})

    def _build_read(self, columns: str) -> TextClause:
        t = self.tables
        sources = {t.processed_jobs: "", t.job_progress: "", t.job_outcomes: ""}
        sources[t.dead_letters] = "AND x.service = :service"
        sources[t.inbox] = f"AND x.consumer = ANY({select_consumers(t)})"
        found = " UNION ".join(
            f"SELECT x.consumer FROM {self._source(table)} x WHERE x.job_id = ids.job_id {condition}"
            for table, condition in sources.items()
        )
        query = f"""
            WITH k AS MATERIALIZED (
                SELECT ids.job_id, found.consumer
                FROM json_array_elements_text(CAST(:ids AS json)) AS ids (job_id), LATERAL ({found}) found
                WHERE split_part(found.consumer, '/', 1) = :service
            ) SELECT k.job_id, k.consumer, f.state AS fence, {STATE_COLUMNS} {columns and f", {columns}"}
            FROM k {self.joins} ORDER BY k.job_id, k.consumer"""
        return with_texts(query, "service", "ids")

    def select_aged_from(self) -> str:
        """Return `AGED_FROM` without the duration of a reported run, which is judged by its progress instead."""
        starts = (
            f"(SELECT jsonb_object_agg(task || ' ' || job_id, report -> 'started') FROM ({self._reports}) reported)"
        )
        started = f"to_timestamp(CAST({starts} ->> (task || ' ' || job_id) AS float8))"
        return f"""({AGED_FROM}) + coalesce(
            CASE WHEN dispatches > 0 OR leased_until IS NOT NULL THEN {NOW} - {started} END, interval '0')"""

    def select_unreported_since(self) -> str:
        """Return the start of the oldest run that only its lease shows, because its worker does not report."""
        return f"""(
            SELECT min(acquired_at) FROM {self._source(self.tables.holders)} h
            WHERE service = :service AND expires_at > {NOW} AND worker NOT IN (
                SELECT status ->> 'name' FROM {self._source(self.tables.workers)} w WHERE service = :service
            ))"""

    def select_waiting_behind(self) -> str:
        """Return a query for the inbox rows that wait for a lock, lease or ordering key of `:job_id` of `:consumer`."""
        job = "consumer = :consumer AND job_id = :job_id"
        return f"""
            SELECT id FROM {self._inbox} WHERE service = :service AND {IS_WAITER} AND relay_error IN (
                SELECT '{WAITS_FOR}' || name FROM {self._source(self.tables.holders)} h WHERE {job}
            ) UNION SELECT id FROM {self._inbox} WHERE service = :service AND {IS_WAITER}
                AND hashtext(:service || '/' || {AWAITED_NAME}) IN (
                    SELECT name FROM ({LABELS}) label WHERE job_id = hashtext(:job_id)
                )
            UNION SELECT id FROM {self._inbox} WHERE service = :service AND sequence IS NOT NULL AND NOT ({job})
                AND ordering_key = (SELECT ordering_key FROM {self._inbox} WHERE {job} AND sequence IS NOT NULL)"""

    def select_running_rows(self) -> str:
        """Return a query for the inbox row IDs of running jobs and tasks. It reads at most `:limit` published rows."""
        return f"""
            WITH reported AS MATERIALIZED ({self._reports}), k (job_id, consumer) AS MATERIALIZED (
                SELECT job_id, consumer FROM {self._source(self.tables.holders)} x WHERE service = :service
                UNION SELECT job_id, :service || '/' || task FROM reported
                UNION SELECT job_id, consumer FROM (
                    SELECT job_id, consumer, available_at FROM {self._inbox}
                    WHERE service = :service AND {IN_FLIGHT} LIMIT :limit
                ) sent WHERE available_at > {NOW} OR job_id IN (SELECT job_id FROM reported)
            ) SELECT i.id FROM k {self.joins} WHERE s.state = '{JobState.running}' AND i.id IS NOT NULL
            UNION ALL SELECT id FROM {self._inbox} WHERE service = :service || '{outbox_service("")}' AND {IN_FLIGHT}
                AND (task, {OUTBOX_ID}) IN (SELECT task, job_id FROM reported)"""


_get_classifier = lru_cache(maxsize=64)(Classifier)


def load_state(row: Any) -> CurrentState:
    """Build the value from a row with `STATE_COLUMNS`."""
    wait = row.wait and Wait(row.wait)
    blocker = getattr(row, "blocker", None)
    return CurrentState(
        JobState(row.state), row.since, wait, row.lease, blocker and Blocker(*blocker), row.running_on, row.claimed
    )


def select_consumers(tables: Tables) -> str:
    """Return an array of the inbox's consumers, by which its job IDs are indexed. It finds each with one probe."""
    inbox = tables.inbox.fullname
    return f"""ARRAY(
        WITH RECURSIVE found (name) AS (
            SELECT min(consumer) FROM {inbox}
            UNION ALL
            SELECT (SELECT min(consumer) FROM {inbox} WHERE consumer > name) FROM found WHERE name IS NOT NULL
        ) SELECT name FROM found WHERE name IS NOT NULL
    )"""


def select_late_since(tables: Tables) -> str:
    """Return the time since which an inbox row should have been published, or NULL. `bind_caps` has its parameters.

    That time is unknown for an ordered job until it is first published, and for one that waits for `max_in_flight`
    or, without a broker, for a worker.
    """
    published = f"""SELECT consumer FROM {tables.inbox.fullname}
        WHERE service = :service AND {IN_FLIGHT} AND leased_until > {NOW} GROUP BY consumer"""
    return f"""CASE {WAIT} WHEN '{Wait.broker}' THEN available_at WHEN '{Wait.relay}' THEN CASE
        WHEN :by_workers THEN NULL
        WHEN sequence IS NOT NULL AND leased_until IS NULL THEN NULL
        WHEN (:caps_all OR consumer = ANY(CAST(:capped AS text[]))) AND consumer IN ({published}) THEN NULL
        ELSE {DUE} END END"""


def bind_caps(caps: Caps) -> dict[str, Any]:
    """Return the parameters of `select_late_since`."""
    return {"caps_all": caps.default is not None, "capped": [*caps.of], "by_workers": caps.by_workers}

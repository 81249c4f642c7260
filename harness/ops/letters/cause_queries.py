"""Dead letter counts by cause: service, consumer, reason and fingerprint.

A trigger appends each change of a dead letter to `dead_letter_changes`, and `Causes.count` aggregates those rows later.
Workers only insert, so a burst of failures causes no lock contention.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from functools import cached_property
from typing import Any

from sqlalchemy import Row, TextClause, func, text
from sqlalchemy.orm import Session

from harness.core.text import pluralize, short_type
from harness.db.charsets.encoding import build_cut_length
from harness.failures.failure import Reason
from harness.failures.reasons import CHECK_BEFORE_REPLAY, IS_EXPECTED, TRACKED
from harness.schema import capabilities
from harness.schema.tables import CAUSE, CAUSE_COUNTS, SLOT, Tables

_IN_DOUBT = ", ".join(f"'{reason}'" for reason in CHECK_BEFORE_REPLAY)
#: Seconds after its latest failure for which a cause counts as still failing.
STILL_FAILING = 600
#: Maximum blocking dead letters to count.
MOST_BLOCKING = 10_000
#: Maximum number of tenants that are listed for a cause.
MAX_AFFECTED = 20
#: Retention of failure counts.
KEPT = timedelta(days=14)
#: Bytes of the latest error message that a cause stores.
LONGEST_MESSAGE = 1000


class State(StrEnum):
    """The state of a cause, most urgent first. The first match applies."""

    still_failing = "still_failing"
    """A job failed with this cause in the last ten minutes."""
    blocked = "blocked"
    """One of its dead letters blocks an ordering key."""
    failed_again = "failed_again"
    """A replay has failed and awaits review."""
    in_doubt = "in_doubt"
    """Its jobs may or may not have taken effect."""
    replaying = "replaying"
    """Jobs are being replayed."""
    probe_worked = "probe_worked"
    """Every replay succeeded, no job has failed since, and some dead letters remain."""
    quiet = "quiet"
    """It has open dead letters, but no recent activity."""
    cancelled = "cancelled"
    """Its jobs were cancelled on purpose, and block no ordering key. This overrides the states above."""
    closed = "closed"
    """It has no open dead letter."""


@dataclass(frozen=True, slots=True)
class Retries:
    """Replayed jobs that have failed again and are retrying, with their newest error.

    Only the oldest 1,000 unfinished replays are checked, and `is_capped` means that there are more. `error_message` is
    masked, and requires `view_payload`.
    """

    count: int
    is_capped: bool
    error_type: str
    error_message: str | None

    @property
    def error(self) -> str:
        """The class of the newest error and the first line of its message."""
        first_line = (self.error_message or "").strip().partition("\n")[0]
        return ": ".join(filter(None, (short_type(self.error_type), first_line)))

    def describe(self) -> str:
        """Say how many jobs are retrying, and why."""
        jobs = f"{'At least ' if self.is_capped else ''}{pluralize(self.count, 'replayed job')}"
        has, are = ("has", "is") if self.count == 1 else ("have", "are")
        return f"{jobs} {has} failed again and {are} retrying. Newest error: {self.error}"


@dataclass(frozen=True, slots=True)
class Cause:
    """A cause, with counts for the requested tenants.

    Attributes:
        pending: Dead letters awaiting review, including `failed_again` and `surfaced` ones.
        blocks: The number of blocked ordering keys.
        first_at: The time of the first failure since it was last closed.
        died_at: The time of the latest failure.
        newest: The ID of the newest dead letter.
        notes: `{"at", "by", "text"}` entries, oldest first.
        muted_until: None unless it is currently muted.
        is_expected: Whether a tracked task lists the error in `throws`.
        retries: Those of `replaying` that have failed again and are retrying, if any.
    """

    id: int
    service: str
    consumer: str
    task: str
    reason: Reason
    fingerprint: str
    error_type: str
    error_message: str
    state: State
    pending: int
    failed_again: int
    surfaced: int
    replaying: int
    resolved: int
    discarded: int
    blocks: int
    first_at: datetime | None
    died_at: datetime | None
    succeeded_at: datetime | None
    newest: int | None
    notes: list[dict[str, Any]]
    muted_until: datetime | None
    muted_by: str | None
    muted_reason: str | None
    is_expected: bool = False
    retries: Retries | None = None

    @property
    def open(self) -> int:
        """The number of open dead letters."""
        return self.pending + self.replaying


class Causes:
    """The SQL of `causes` and its related tables.

    A `tenants` argument restricts the result. A None element selects rows without a tenant.
    """

    def __init__(self, tables: Tables) -> None:
        self.table = tables.causes
        names = {
            "causes": tables.causes.fullname,
            "tenants": tables.cause_tenants.fullname,
            "deaths": tables.cause_deaths.fullname,
            "changes": tables.dead_letter_changes.fullname,
            "letters": tables.dead_letters.fullname,
            "places": tables.order_places.fullname,
            "inbox": tables.inbox.fullname,
        }
        self._add, self._count, self._find, self._prune, self._totals = (
            sql.format(**names) for sql in (_ADD, _COUNT, _FIND, _PRUNE, _TOTALS)
        )
        self._names = names

    def exists(self, session: Session) -> bool:
        """Return whether this role may read the tables."""
        return capabilities.has(session, self.table, "SELECT")

    def count(self, session: Session, service: str) -> int:
        """Aggregate a service's pending changes and return their number. Concurrent callers return 0."""
        if not self.lock(session, service):
            return 0
        session.execute(text(self._add), {"service": service})
        return int(session.scalar(text(self._count), {"service": service}) or 0)

    def lag(self, session: Session, service: str) -> float:
        """Return the age in seconds of the oldest uncounted change, or 0."""
        changes = self._names["changes"]
        oldest = f"SELECT extract(epoch FROM now() - at) FROM {changes} WHERE service = :service ORDER BY id LIMIT 1"
        return max(0.0, float(session.scalar(text(oldest), {"service": service}) or 0.0))

    def lock(self, session: Session, service: str, *, wait: bool = False) -> bool:
        """Lock a service's counts and alerts for this transaction. Without `wait`, return False if already locked."""
        take = func.pg_advisory_xact_lock if wait else func.pg_try_advisory_xact_lock
        got = session.scalar(take(func.hashtextextended(f"{self.table.fullname}:{service}", 0)).select())
        return wait or bool(got)

    def find(
        self,
        session: Session,
        service: str,
        tenants: Iterable[str | None] | None = None,
        *,
        ids: Iterable[int] | None = None,
        consumer: str | None = None,
        task: str | None = None,
        reason: Reason | None = None,
        fingerprint: str | None = None,
        words: str | None = None,
        newer: float | None = None,
        states: Iterable[State] | None = None,
        muted: bool | None = None,
        limit: int | None = 50,
        offset: int = 0,
    ) -> list[Cause]:
        """Return matching causes as of the last `count`, by urgency and then by open dead letters.

        `words` searches the latest error, ignoring case. `newer` is the maximum age of the latest failure, in seconds.
        Closed causes are omitted unless `states` or `ids` is given.
        """
        chosen = None if states is None else [str(state) for state in states]
        if chosen is None and ids is None:
            chosen = [str(state) for state in State if state is not State.closed]
        values = {
            "service": service,
            "tenants": _tenants(tenants),
            "ids": None if ids is None else list(ids),
            "consumer": consumer,
            "task": task,
            "reason": None if reason is None else str(reason),
            "fingerprint": fingerprint,
            "words": words,
            "newer": newer,
            "states": chosen,
            "muted": muted,
            "order": [str(state) for state in State],
            "limit": limit,
            "offset": offset,
        }
        return [_cause(row) for row in session.execute(self._parsed_find, values)]

    @cached_property
    def _parsed_find(self) -> TextClause:
        return text(self._find)

    def bars(
        self,
        session: Session,
        cause_ids: Sequence[int],
        tenants: Iterable[str | None] | None = None,
        slots: int = 36,
    ) -> dict[int, list[int]]:
        """Return each cause's failures per five minutes, ending with the current interval."""
        bars = {cause_id: [0] * slots for cause_id in cause_ids}
        query = f"""
            SELECT cause_id, extract(epoch FROM {_SLOT.format(at="now()")} - slot)::bigint / {SLOT}, sum(deaths)::bigint
            FROM {self._names["deaths"]}
            WHERE cause_id = ANY(:ids) AND slot > now() - :slots * interval '{SLOT} s'
              AND (CAST(:tenants AS text[]) IS NULL OR tenant = ANY(CAST(:tenants AS text[])))
            GROUP BY 1, 2"""
        values = {"ids": list(cause_ids), "slots": slots, "tenants": _tenants(tenants)}
        for cause_id, ago, deaths in session.execute(text(query), values):
            if 0 <= ago < slots:
                bars[cause_id][slots - 1 - ago] = deaths
        return bars

    def affected(
        self, session: Session, cause_id: int, tenants: Iterable[str | None] | None = None
    ) -> list[tuple[str | None, int]]:
        """Count a cause's open dead letters per tenant, largest first."""
        query = f"""
            SELECT nullif(tenant, '') AS tenant, pending + replaying AS open FROM {self._names["tenants"]}
            WHERE cause_id = :id AND pending + replaying > 0
              AND (CAST(:tenants AS text[]) IS NULL OR tenant = ANY(CAST(:tenants AS text[])))
            ORDER BY open DESC, tenant LIMIT {MAX_AFFECTED}"""
        values = {"id": cause_id, "tenants": _tenants(tenants)}
        return [(row.tenant, row.open) for row in session.execute(text(query), values)]

    def names(self, session: Session, service: str, tenants: Iterable[str | None] | None = None) -> Sequence[Row[Any]]:
        """Count the `open` dead letters of each `task` and `tenant` that has had any."""
        query = f"""
            SELECT c.task, nullif(t.tenant, '') AS tenant, sum(t.pending + t.replaying)::bigint AS open
            FROM {self._names["causes"]} c JOIN {self._names["tenants"]} t ON t.cause_id = c.id
            WHERE c.service = :service
              AND (CAST(:tenants AS text[]) IS NULL OR t.tenant = ANY(CAST(:tenants AS text[])))
            GROUP BY c.task, t.tenant"""
        return session.execute(text(query), {"service": service, "tenants": _tenants(tenants)}).all()

    def totals(self, session: Session, service: str) -> Sequence[Row[Any]]:
        """Count the current `pending`, `surfaced` and `replaying` dead letters by `consumer` and `reason`.

        `expected` counts the pending ones that a tracked task lists in `throws`, and `expected_fingerprints` names
        their causes. Both are None if there are none.
        """
        return session.execute(text(self._totals), {"service": service}).all()

    def add_note(
        self, session: Session, service: str, cause_id: int, by: str, note: str, tenants: Iterable[str] | None = None
    ) -> bool:
        """Add a note by an operator of `tenants` (None: all). Returns False if the service has no such cause."""
        entry = {"by": by, "text": note, **({} if tenants is None else {"tenants": sorted(tenants)})}
        new = "notes = notes || (jsonb_build_object('at', now()) || CAST(:entry AS jsonb))"
        return self._change(session, new, service=service, id=cause_id, entry=json.dumps(entry))

    def mute(self, session: Session, service: str, cause_id: int, by: str, reason: str, seconds: float) -> bool:
        """Mute a cause's alerts for a period. Return False if there is no such cause."""
        new = "muted_until = now() + :seconds * interval '1 s', muted_by = :by, muted_reason = :reason"
        return self._change(session, new, service=service, id=cause_id, by=by, reason=reason, seconds=seconds)

    def unmute(self, session: Session, service: str, cause_id: int) -> bool:
        """End a cause's mute. Return False if there is no such cause."""
        new = "muted_until = NULL, muted_by = NULL, muted_reason = NULL"
        return self._change(session, new, service=service, id=cause_id)

    def prune(self, session: Session, service: str) -> int:
        """Delete old failure counts, and causes without dead letters. Return the number of causes deleted."""
        if not self.exists(session) or not self.lock(session, service):
            return 0
        return int(session.scalar(text(self._prune), {"kept": KEPT, "service": service}) or 0)

    def _change(self, session: Session, new: str, **values: Any) -> bool:
        change = f"UPDATE {self.table.fullname} SET {new} WHERE service = :service AND id = :id RETURNING id"
        return session.scalar(text(change), values) is not None


def _tenants(tenants: Iterable[str | None] | None) -> list[str] | None:
    return None if tenants is None else [tenant or "" for tenant in tenants]


def _cause(row: Row[Any]) -> Cause:
    values: dict[str, Any] = {**row._mapping, "reason": Reason(row.reason), "state": State(row.state)}
    return Cause(**values)


_SLOT = f"date_bin('{SLOT} s', {{at}}, timestamptz '2000-01-01 00:00+00')"
_IS_PENDING = "state IN ('pending', 'failed_again')"
#: The condition under which a change adds to each count.
_COUNTED = {
    "pending": _IS_PENDING,
    "failed_again": "state = 'failed_again'",
    "surfaced": f"surfaced AND {_IS_PENDING}",
    "replaying": "state = 'replaying'",
    "resolved": "state = 'resolved'",
    "discarded": "state = 'discarded'",
}
_SUMS = ", ".join(f"coalesce(sum(change) FILTER (WHERE {_COUNTED[name]}), 0) AS {name}" for name in CAUSE_COUNTS)
_KEY = ", ".join(CAUSE)

# Insert new causes first. The planner cannot estimate the number of changes, so force an index lookup for each.
_ADD = f"""
    INSERT INTO {{causes}} AS c ({_KEY}, task, error_type)
    SELECT DISTINCT ON ({_KEY}) {_KEY}, task, error_type FROM {{changes}} WHERE service = :service
    ORDER BY {_KEY}, id DESC
    ON CONFLICT ({_KEY}) DO UPDATE SET task = excluded.task, error_type = excluded.error_type
    WHERE (c.task, c.error_type) <> (excluded.task, excluded.error_type)
"""

# One statement, so it adds exactly the changes it deletes. One whose cause `_ADD` missed waits for the next run.
_COUNT = f"""
    WITH changes AS MATERIALIZED (
        DELETE FROM {{changes}} n USING {{causes}} c
        WHERE n.service = :service AND {" AND ".join(f"c.{name} = n.{name}" for name in CAUSE)}
        RETURNING n.*, c.id AS cause_id
    ), counted AS (
        INSERT INTO {{tenants}} AS t (
            cause_id, tenant, {", ".join(CAUSE_COUNTS)}, first_at, died_at, succeeded_at, newest, error_message
        )
        SELECT s.*, (SELECT left(l.error_message, {build_cut_length(LONGEST_MESSAGE)})
            FROM {{letters}} l WHERE l.id = s.newest)
        FROM (
            SELECT cause_id, tenant, {_SUMS}, min(at) FILTER (WHERE died), max(at) FILTER (WHERE died),
                max(at) FILTER (WHERE change > 0 AND state = 'resolved'), max(letter_id) FILTER (WHERE died) AS newest
            FROM changes GROUP BY cause_id, tenant
        ) s
        ON CONFLICT (cause_id, tenant) DO UPDATE SET
            {", ".join(f"{name} = t.{name} + excluded.{name}" for name in CAUSE_COUNTS)},
            first_at = CASE WHEN t.pending + t.replaying > 0 THEN least(t.first_at, excluded.first_at)
                ELSE coalesce(excluded.first_at, t.first_at) END,
            died_at = greatest(t.died_at, excluded.died_at),
            succeeded_at = greatest(t.succeeded_at, excluded.succeeded_at),
            newest = coalesce(excluded.newest, t.newest),
            error_message = CASE WHEN excluded.newest IS NULL THEN t.error_message ELSE excluded.error_message END
    ), died AS (
        INSERT INTO {{deaths}} AS d (cause_id, slot, tenant, deaths)
        SELECT cause_id, {_SLOT.format(at="at")}, tenant, sum(change) FROM changes WHERE died GROUP BY 1, 2, 3
        ON CONFLICT (cause_id, slot, tenant) DO UPDATE SET deaths = d.deaths + excluded.deaths
    )
    SELECT count(*) FROM changes
"""

_IN_TENANTS = "(CAST(:tenants AS text[]) IS NULL OR {tenant} = ANY(CAST(:tenants AS text[])))"
_ORDER = "array_position(CAST(:order AS text[]), state), pending + replaying DESC, id DESC"
_MUTE = ("muted_until", "muted_by", "muted_reason")
#: The newest dead letter of the cause `f` among these tenants.
_NEWEST = f"""
    SELECT newest, coalesce(error_message, '') AS error_message FROM {{{{tenants}}}} t
    WHERE t.cause_id = f.id AND {_IN_TENANTS.format(tenant="t.tenant")} ORDER BY died_at DESC NULLS LAST LIMIT 1"""

# The worker marks the failure. An alert pass marks the cause, which also covers the dead letters of earlier releases.
_IS_MARKED = "coalesce(c.is_expected, false)"
_HAS_MARKED_FAILURE = f"failures -> -1 -> '{IS_EXPECTED}' IS NOT NULL"
_IS_EXPECTED = f"""CASE WHEN starts_with(c.consumer, c.service || '/{TRACKED}') THEN
    {_IS_MARKED} OR EXISTS (SELECT FROM {{letters}} WHERE id = l.newest AND {_HAS_MARKED_FAILURE})
    ELSE false END"""
_IS_SAME_CAUSE = "(c.consumer, c.reason, c.fingerprint) = (n.consumer, n.reason, n.fingerprint)"

# Reads only the aggregated counts, and fetches texts only for the rows returned. The subqueries around `now()` and the
# OFFSET keep PostgreSQL from evaluating those expressions again for each cause and each use of its state.
_FIND = f"""
    WITH blocking AS MATERIALIZED (
        SELECT consumer, reason, fingerprint, count(DISTINCT ordering_key) AS blocks FROM (
            SELECT l.consumer, l.reason, l.fingerprint, p.ordering_key
            FROM {{places}} p JOIN {{letters}} l ON l.id = p.letter_id
            WHERE p.service = :service AND p.blocks AND l.resolved_at IS NULL
              AND {_IN_TENANTS.format(tenant="coalesce(l.tenant, '')")}
              AND EXISTS (
                SELECT FROM {{inbox}} i
                WHERE i.service = p.service AND i.ordering_key = p.ordering_key AND i.sequence > p.sequence
              )
            LIMIT {MOST_BLOCKING}
        ) few
        GROUP BY 1, 2, 3
    ), counted AS (
        SELECT c.id, c.consumer, c.reason, c.fingerprint, c.muted_until > (SELECT now()) IS TRUE AS is_muted,
            {", ".join(f"sum(t.{name}::integer) AS {name}" for name in CAUSE_COUNTS)},
            coalesce(min(t.first_at) FILTER (WHERE t.pending + t.replaying > 0), min(t.first_at)) AS first_at,
            max(t.died_at) AS died_at, max(t.succeeded_at) AS succeeded_at
        FROM {{causes}} c JOIN {{tenants}} t ON t.cause_id = c.id
        WHERE c.service = :service AND {_IN_TENANTS.format(tenant="t.tenant")}
          AND (CAST(:ids AS bigint[]) IS NULL OR c.id = ANY(CAST(:ids AS bigint[])))
          AND (CAST(:consumer AS text) IS NULL OR c.consumer = :consumer)
          AND (CAST(:task AS text) IS NULL OR c.task = :task)
          AND (CAST(:reason AS text) IS NULL OR c.reason = :reason)
          AND (CAST(:fingerprint AS text) IS NULL OR c.fingerprint = :fingerprint)
        GROUP BY c.id
    ), stated AS (
        SELECT n.id, n.is_muted, {", ".join(f"n.{name}" for name in CAUSE_COUNTS)},
            n.first_at, n.died_at, n.succeeded_at, coalesce(b.blocks, 0) AS blocks,
            CASE
                WHEN n.pending + n.replaying <= 0 THEN 'closed'
                WHEN n.reason = '{Reason.revoked}' THEN CASE WHEN b.blocks > 0 THEN 'blocked' ELSE 'cancelled' END
                WHEN n.died_at > (SELECT now() - interval '{STILL_FAILING} s') THEN 'still_failing'
                WHEN b.blocks > 0 THEN 'blocked'
                WHEN n.failed_again > 0 THEN 'failed_again'
                WHEN n.reason IN ({_IN_DOUBT}) THEN 'in_doubt'
                WHEN n.replaying > 0 THEN 'replaying'
                WHEN n.succeeded_at > n.died_at THEN 'probe_worked'
                ELSE 'quiet'
            END AS state
        FROM counted n
        LEFT JOIN blocking b ON (b.consumer, b.reason, b.fingerprint) = (n.consumer, n.reason, n.fingerprint)
        OFFSET 0
    ), found AS (
        SELECT * FROM stated f
        WHERE (CAST(:states AS text[]) IS NULL OR state = ANY(CAST(:states AS text[])))
          AND (CAST(:muted AS boolean) IS NULL OR :muted = is_muted)
          AND (CAST(:newer AS float8) IS NULL OR died_at > now() - CAST(:newer AS float8) * interval '1 s')
          AND (CAST(:words AS text) IS NULL OR EXISTS (
            SELECT FROM {{causes}} c, ({_NEWEST.format()}) l WHERE c.id = f.id
              AND strpos(lower(c.error_type || ': ' || l.error_message), lower(CAST(:words AS text))) > 0
          ))
        ORDER BY {_ORDER} LIMIT :limit OFFSET :offset
    )
    SELECT f.id, {", ".join(f"c.{name}" for name in CAUSE)}, c.task, c.error_type, c.notes,
        {", ".join(f"f.{name}" for name in CAUSE_COUNTS)}, f.first_at, f.died_at, f.succeeded_at, f.blocks, f.state,
        {", ".join(f"CASE WHEN f.is_muted THEN c.{name} END AS {name}" for name in _MUTE)}, l.*,
        {_IS_EXPECTED} AS is_expected
    FROM found f JOIN {{causes}} c USING (id) CROSS JOIN LATERAL ({_NEWEST.format()}) l ORDER BY {_ORDER}
"""

# Includes pending changes, so that the gauge is correct even if no process aggregates them. A new cause has no row yet.
_TOTALS = f"""
    WITH counted AS (
        SELECT consumer, reason, fingerprint, sum(pending) AS pending, sum(surfaced) AS surfaced,
            sum(replaying) AS replaying
        FROM (
            SELECT c.consumer, c.reason, c.fingerprint, t.pending, t.surfaced, t.replaying
            FROM {{causes}} c JOIN {{tenants}} t ON t.cause_id = c.id WHERE c.service = :service
            UNION ALL
            SELECT consumer, reason, fingerprint, pending, surfaced, replaying FROM (
                SELECT consumer, reason, fingerprint, {_SUMS} FROM {{changes}} WHERE service = :service GROUP BY 1, 2, 3
            ) changes
        ) each GROUP BY 1, 2, 3
    ), judged AS MATERIALIZED (
        SELECT *, CASE WHEN pending > 0 AND starts_with(consumer, :service || '/{TRACKED}') THEN EXISTS (
            SELECT FROM {{causes}} c WHERE c.service = :service AND {_IS_SAME_CAUSE} AND {_IS_MARKED}
        ) OR (
            SELECT {_HAS_MARKED_FAILURE} FROM {{letters}} c WHERE c.service = :service AND {_IS_SAME_CAUSE}
            ORDER BY id DESC LIMIT 1
        ) END AS is_expected
        FROM counted n
    )
    SELECT consumer, reason, sum(pending)::bigint AS pending, sum(surfaced)::bigint AS surfaced,
        sum(replaying)::bigint AS replaying, sum(pending) FILTER (WHERE is_expected)::bigint AS expected,
        array_agg(fingerprint) FILTER (WHERE is_expected) AS expected_fingerprints
    FROM judged GROUP BY consumer, reason
"""

_PRUNE = f"""
    WITH mine AS MATERIALIZED (
        SELECT id FROM {{causes}} WHERE service = :service
    ), old AS (
        DELETE FROM {{deaths}} WHERE cause_id IN (SELECT id FROM mine) AND slot < now() - :kept
    ), gone AS (
        DELETE FROM {{tenants}}
        WHERE cause_id IN (SELECT id FROM mine) AND {" AND ".join(f"{name} = 0" for name in CAUSE_COUNTS)}
        RETURNING cause_id, tenant
    ), causes AS (
        DELETE FROM {{causes}} c WHERE c.id IN (SELECT cause_id FROM gone)
          AND NOT EXISTS (
            SELECT FROM {{tenants}} t WHERE t.cause_id = c.id
              AND NOT EXISTS (SELECT FROM gone g WHERE (g.cause_id, g.tenant) = (t.cause_id, t.tenant))
          )
        RETURNING id
    )
    SELECT count(*) FROM causes
"""

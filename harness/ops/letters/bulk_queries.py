"""Bulk replays and discards, with the result for each selected dead letter.

One process at a time leases an operation. Each result commits with its replay or discard, so a crash cannot repeat it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from enum import StrEnum
from typing import Any, NamedTuple

from sqlalchemy import Row, text
from sqlalchemy.orm import Session

from harness.failures.failure import Kind
from harness.failures.reasons import tracked_consumer
from harness.maintenance.batches import CAN_BE_SENT
from harness.ops.letters.cause_queries import Retries
from harness.schema import capabilities
from harness.schema.tables import ALL_TENANTS, Tables, Tenants
from harness.store.audit import Action
from harness.store.dead_letters import CONFIRMED

#: Seconds for which an operation is leased.
LEASE = 60
#: Days to retain a finished operation.
KEPT = 30
#: Seconds after which a tracked task's replay that is neither running nor reported counts as unconfirmed.
CONFIRM_WITHIN = 3600
#: The options of a bulk replay that have no column.
FLAGS = ("current_limits", "out_of_order")
#: How many more unfinished replays than `stop_after` are checked for retries. The oldest are, because they run first.
RETRY_LOOKAHEAD = 1000
#: The SQL for an inbox row's latest failure. A run that was cut off leaves a record, but is no failure.
LAST_FAILURE = "(failures -> CASE WHEN failures -> -1 -> 'lost' IS NULL THEN -1 ELSE -2 END)"
_REQUESTS_TO_WAIT = f"('{Kind.not_ready}', '{Kind.retry_later}')"
#: Matches the inbox rows whose latest attempt ended in an error.
HAS_FAILED = f"failures <> '[]' AND {LAST_FAILURE} ->> 'kind' NOT IN {_REQUESTS_TO_WAIT}"


class ActState(StrEnum):
    """The state of a bulk operation."""

    running = "running"
    done = "done"
    """Every dead letter was processed. Some replayed jobs may still be running."""
    stopped = "stopped"
    """Too many jobs have failed again."""
    cancelled = "cancelled"
    """An operator cancelled it."""


@dataclass(frozen=True, slots=True)
class BulkRequest:
    """A request for a bulk `replay` or `discard`.

    `rate` limits dead letters per second, and `stop_after` failed replays stop it. None means no limit.
    `current_limits` clears each message's time limits. Without `out_of_order`, a dead letter is refused if it would
    overtake one of its ordering key that is not selected.
    """

    action: str
    reason: str | None = None
    rate: float | None = None
    stop_after: int | None = None
    cause_id: int | None = None
    current_limits: bool = False
    out_of_order: bool = False


@dataclass(frozen=True, slots=True)
class BulkAct:
    """A bulk operation and its counts by result.

    Attributes:
        waiting: Not processed.
        replayed: Running again. These move to `succeeded`, `failed_again` or `unconfirmed`.
        resolved: The job had already succeeded.
        refused: Skipped, because another action came first.
        settled_at: When the last outcome became known.
        unconfirmed: A plain task was sent again, and no worker has reported its outcome.
        retrying: The count of `retries`. While `stop_after` applies, only the jobs that count towards it.
        handled_since: Those of `waiting` that are no longer pending, once the operation has stopped.
        retries: Those of `replayed` that have failed again and are retrying, if any.
    """

    id: int
    actor: str
    action: str
    reason: str | None
    state: ActState
    total: int
    rate: float | None
    stop_after: int | None
    waiting: int
    replayed: int
    succeeded: int
    failed_again: int
    resolved: int
    discarded: int
    refused: int
    cause_id: int | None
    created_at: datetime
    ended_at: datetime | None
    settled_at: datetime | None
    unconfirmed: int = 0
    retrying: int = 0
    retries: Retries | None = None
    handled_since: int = 0

    @property
    def left(self) -> int:
        """The number of dead letters that it has not reached, and that nobody else has handled."""
        return self.waiting - self.handled_since

    def with_retries(self, retries: Retries | None) -> BulkAct:
        """Return a copy that reports these retries."""
        is_limited = self.state is ActState.running and self.stop_after is not None
        return replace(self, retries=retries, retrying=self.retrying if is_limited or not retries else retries.count)

    def describe_wait(self) -> str:
        """Say why nothing more is being sent, or return an empty string."""
        if self.state is not ActState.running or self.stop_after is None:
            return ""
        if not self.retrying or self.failed_again + self.retrying < self.stop_after:
            allowed = self.stop_after - self.failed_again + self.succeeded + self.unconfirmed
            return (
                "More are sent as the replayed jobs succeed." if self.waiting and self.replayed >= allowed > 0 else ""
            )
        jobs = "1 replayed job is" if self.retrying == 1 else f"{self.retrying:,} replayed jobs are"
        return (
            f"Sending waits, because {jobs} retrying after an error. It resumes as they succeed, and stops when "
            f"{self.stop_after:,} {'has' if self.stop_after == 1 else 'have'} failed again."
        )


class ReplayCounts(NamedTuple):
    """The outcomes of an operation's replays so far.

    `pending` is counted only while a failure limit applies. `deferred` counts those that may wait for a later replay.
    """

    pending: int
    failed: int
    passed: int
    deferred: int
    retrying: int = 0


@dataclass(frozen=True, slots=True)
class Leased:
    """An operation leased by this process. `behind` is the seconds since `rate` allowed the next dead letter."""

    id: int
    actor: str
    action: str
    reason: str | None
    state: str
    rate: float | None
    stop_after: int | None
    behind: float
    current_limits: bool = False
    out_of_order: bool = False


_RESULTS = ("replayed", "succeeded", "failed_again", "resolved", "discarded", "refused", "unconfirmed")


class BulkQueries:
    """The SQL of `bulk_acts` and `bulk_dead_letters`."""

    def __init__(self, tables: Tables) -> None:
        self._runs = tables.tracked_runs
        self._audit = tables.audit_log
        self.acts = tables.bulk_acts.fullname
        self.rows = tables.bulk_dead_letters.fullname
        self.letters = tables.dead_letters.fullname
        self.fences = tables.processed_jobs.fullname
        self.inbox = tables.inbox.fullname
        self._places = tables.order_places.fullname

    def create(
        self, session: Session, service: str, actor: str, wanted: BulkRequest, letters: Sequence[tuple[int, int]]
    ) -> int:
        """Create an operation on these dead letters, recording their replay counts. Return its ID."""
        values = {"service": service, "actor": actor, "total": len(letters), **asdict(wanted)}
        act_id = session.execute(
            text(f"""
                INSERT INTO {self.acts} (service, actor, action, reason, total, rate, stop_after, cause_id)
                VALUES (:service, :actor, :action, :reason, :total, :rate, :stop_after, :cause_id) RETURNING id"""),
            values,
        ).scalar_one()
        session.execute(
            text(f"""
                INSERT INTO {self.rows} (act_id, letter_id, replays)
                SELECT :act, * FROM unnest(CAST(:ids AS bigint[]), CAST(:replays AS integer[]))"""),
            {"act": act_id, "ids": [each for each, _ in letters], "replays": [count for _, count in letters]},
        )
        return int(act_id)

    def record(
        self, session: Session, service: str, actor: str, wanted: BulkRequest, results: Mapping[int, str]
    ) -> None:
        """Store an operation that the caller has already carried out, so that its outcomes are followed."""
        act_id = self.create(session, service, actor, wanted, [(letter_id, 0) for letter_id in results])
        for result in set(results.values()):
            self.note_all(session, act_id, [each for each in results if results[each] == result], result)
        self.close(session, act_id)

    def find(
        self,
        session: Session,
        service: str,
        *,
        act_id: int | None = None,
        actor: str | None = None,
        limit: int = 50,
        tenants: Tenants = ALL_TENANTS,
    ) -> list[BulkAct]:
        """Return a service's operations, newest first, optionally only those of `actor`."""
        counts = ", ".join(f"count(*) FILTER (WHERE result = '{name}') AS {name}" for name in _RESULTS)
        plain = "id, actor, action, reason, state, total, rate, stop_after, cause_id, created_at, ended_at, settled_at"
        foreign = f"""
            AND NOT EXISTS (
                SELECT FROM {self.rows} b JOIN {self.letters} d ON d.id = b.letter_id
                WHERE b.act_id = a.id AND (true {tenants.sql("d.tenant")}) IS NOT TRUE
            )"""
        handled_since = f"""
            SELECT count(*) FROM {self.rows} b WHERE b.act_id = act.id AND act.state <> 'running' AND b.result IS NULL
                AND (SELECT status FROM {self.letters} d WHERE d.id = b.letter_id) IS DISTINCT FROM 'pending_review'"""
        query = f"""
            SELECT {plain}, counted.*, {self._count_retrying()} AS retrying, ({handled_since}) AS handled_since FROM (
                SELECT {plain} FROM {self.acts} a
                WHERE service = :service AND (CAST(:id AS bigint) IS NULL OR id = :id)
                  AND (CAST(:actor AS text) IS NULL OR actor = :actor) {"" if tenants == ALL_TENANTS else foreign}
                ORDER BY id DESC LIMIT :limit
            ) act CROSS JOIN LATERAL (
                SELECT count(*) FILTER (WHERE result IS NULL) AS waiting, {counts}
                FROM {self.rows} WHERE act_id = act.id
            ) counted ORDER BY id DESC"""
        values = {"service": service, "id": act_id, "actor": actor, "limit": limit, **tenants.parameters}
        rows = session.execute(text(query), values).mappings()
        return [BulkAct(**{**row, "state": ActState(row["state"])}) for row in rows]

    def _count_retrying(self) -> str:
        """Return the SQL that counts the replays of the operation `act` whose latest attempt ended in an error.

        That includes a job that has died since the outcomes were recorded, which would otherwise count as neither.
        Each success cancels out one job, except those after the last success. So a few bad jobs do not hold up the
        rest, and a few successes do not hide an outage.
        """
        unfinished = f"""
            SELECT letter_id FROM {self.rows} WHERE act_id = act.id AND result = 'replayed'
                AND act.state = 'running' AND act.stop_after IS NOT NULL"""
        first = f"ORDER BY letter_id LIMIT CAST(act.stop_after AS bigint) + {RETRY_LOOKAHEAD}"
        # Not a join: if the statistics show an empty inbox, that could scan all of a consumer's rows for each job.
        return f"""(
            WITH successes AS MATERIALIZED (
                SELECT count(*) AS total, coalesce(max(letter_id), 0) AS last_id FROM {self.rows}
                WHERE act_id = act.id AND result = 'succeeded' AND act.state = 'running' AND act.stop_after IS NOT NULL
            ), oldest AS MATERIALIZED (
                SELECT id, consumer, job_id, status FROM {self.letters} WHERE id = ANY(ARRAY(
                    ({unfinished} {first})
                    UNION ({unfinished} AND letter_id > (SELECT last_id FROM successes) {first})
                ))
            )
            SELECT greatest(
                count(*) - (SELECT total FROM successes),
                count(*) FILTER (WHERE id > (SELECT last_id FROM successes))
            ) FROM oldest WHERE status = 'pending_review' OR (consumer, job_id) IN (
                SELECT consumer, job_id FROM {self.inbox}
                WHERE consumer = ANY(ARRAY(SELECT DISTINCT consumer FROM oldest))
                    AND job_id = ANY(ARRAY(SELECT job_id FROM oldest)) AND {HAS_FAILED}
            )
        )"""

    def read_flags(self, session: Session, service: str, act_id: int) -> dict[str, Any]:
        """Return the `FLAGS` with which an operation was confirmed, which its audit entry records."""
        # `letter_id IS NULL` lets an index skip the entries of single dead letters, which are almost all.
        query = f"""
            SELECT details FROM {self._audit.fullname}
            WHERE service = :service AND letter_id IS NULL AND action = '{Action.bulk}' AND details ->> 'act' = :act
            ORDER BY id DESC LIMIT 1"""
        values = {"service": service, "act": str(act_id)}
        details = session.scalar(text(query), values) if capabilities.has(session, self._audit, "SELECT") else None
        return {name: bool(details and details.get(name)) for name in FLAGS}

    def lease(self, session: Session, service: str) -> list[Leased]:
        """Lease the unsettled operations that no other process holds and that have waited longest."""
        # Usually there are none, so avoid a write.
        free = "settled_at IS NULL AND coalesce(leased_until, created_at) <= now()"
        query = f"""
            UPDATE {self.acts} SET leased_until = now() + interval '{LEASE} s'
            WHERE id IN (
                SELECT id FROM {self.acts} WHERE service = :service AND {free}
                ORDER BY coalesce(leased_until, created_at) LIMIT 20 FOR UPDATE SKIP LOCKED
            )
            RETURNING id, actor, action, reason, state, rate, stop_after,
                extract(epoch FROM now() - paced_at)::float8 AS behind"""
        return [Leased(**row) for row in session.execute(text(query), {"service": service}).mappings()]

    def release(self, session: Session, act_id: int, *, pause: float) -> None:
        """Release an operation's lease. Its next dead letter is due after `pause` seconds."""
        query = f"""
            UPDATE {self.acts} SET leased_until = now(), paced_at = now() + :pause * interval '1 s' WHERE id = :id"""
        session.execute(text(query), {"id": act_id, "pause": pause})

    def next(self, session: Session, act_id: int, limit: int) -> list[tuple[int, int]]:
        """Return the oldest unprocessed dead letters, with their replay counts at selection."""
        query = f"""
            SELECT letter_id, replays FROM {self.rows} WHERE act_id = :id AND result IS NULL
            ORDER BY letter_id LIMIT :limit"""
        return [(row.letter_id, row.replays) for row in session.execute(text(query), {"id": act_id, "limit": limit})]

    def get_waiting(self, session: Session, act_id: int, letter_id: int) -> int | None:
        """Return a dead letter's replay count at selection, or None unless the operation has yet to process it."""
        query = f"SELECT replays FROM {self.rows} WHERE act_id = :act AND letter_id = :letter AND result IS NULL"
        replays: int | None = session.scalar(text(query), {"act": act_id, "letter": letter_id})
        return replays

    def take(self, session: Session, act_id: int, limit: int) -> Sequence[Row[Any]] | None:
        """Lock and return the next dead letters that can share a transaction, or None if the operation has ended.

        The operation cannot be stopped until the transaction ends. Jobs that are locked, done or in the inbox are
        skipped, as are dead letters that changed after selection.
        """
        running = f"SELECT 1 FROM {self.acts} WHERE id = :act AND state = 'running' FOR SHARE"
        if session.scalar(text(running), {"act": act_id}) is None:
            return None
        fences = f"""
            SELECT b.letter_id FROM (
                SELECT letter_id FROM {self.rows} WHERE act_id = :act AND result IS NULL
                ORDER BY letter_id LIMIT :limit
            ) b JOIN {self.letters} d ON d.id = b.letter_id
            JOIN {self.fences} f ON f.job_id = d.job_id AND f.consumer = d.consumer
            WHERE f.state = 'dead' FOR UPDATE OF f SKIP LOCKED"""
        held = [*session.execute(text(fences), {"act": act_id, "limit": limit}).scalars()]
        # A separate statement, so that its snapshot is taken after the fences are locked.
        ready = f"""
            SELECT d.id, d.task, CASE WHEN d.sequence IS NOT NULL THEN d.ordering_key END AS ordering_key
            FROM {self.rows} b JOIN {self.letters} d ON d.id = b.letter_id
            WHERE b.act_id = :act AND b.letter_id = ANY(:held) AND b.result IS NULL
              AND d.status = 'pending_review' AND d.replays = b.replays AND {CAN_BE_SENT}
              AND NOT EXISTS (SELECT FROM {self.inbox} i WHERE i.consumer = d.consumer AND i.job_id = d.job_id)
            ORDER BY d.id"""
        return session.execute(text(ready), {"act": act_id, "held": held}).all() if held else []

    def note_all(self, session: Session, act_id: int, letter_ids: Sequence[int], result: str) -> None:
        """Record the result for the dead letters that `take` returned."""
        query = f"""
            UPDATE {self.rows} SET result = :result, at = now()
            WHERE act_id = :act AND letter_id = ANY(:ids) AND result IS NULL"""
        session.execute(text(query), {"act": act_id, "ids": letter_ids, "result": result})

    def note(self, session: Session, act_id: int, letter_id: int, result: str, error: str | None = None) -> bool:
        """Record one result. Return False if the operation has ended or a result already exists."""
        query = f"""
            UPDATE {self.rows} b SET result = :result, error = :error, at = now() FROM {self.acts} a
            WHERE a.id = b.act_id AND a.state = 'running' AND b.act_id = :act AND b.letter_id = :letter
              AND b.result IS NULL RETURNING 1"""
        values = {"act": act_id, "letter": letter_id, "result": result, "error": error}
        return session.scalar(text(query), values) is not None

    def record_outcomes(self, session: Session, service: str, act_id: int) -> ReplayCounts:
        """Record the outcomes of replayed jobs, and count them.

        A plain task's dead letter is closed when the task is published, so that alone is no success.
        """
        values = {"id": act_id, "tracked": tracked_consumer(service, "")}
        running = f"EXISTS (SELECT FROM {self._runs.fullname} r WHERE r.letter_id = d.id)"
        outcome = f"""CASE
            WHEN d.status = 'pending_review' THEN 'failed_again'
            WHEN d.status = 'discarded' THEN 'discarded'
            WHEN d.lineage @> jsonb_build_array(jsonb_build_object('event', '{CONFIRMED}', 'replay', d.replays))
                THEN 'succeeded'
            WHEN d.resolved_at IS NULL THEN NULL
            WHEN (SELECT state FROM {self.fences} f WHERE f.job_id = d.job_id AND f.consumer = d.consumer) = 'done'
                THEN 'succeeded'
            WHEN NOT starts_with(d.consumer, :tracked) THEN 'unconfirmed'
            WHEN d.resolved_at < now() - interval '{CONFIRM_WITHIN} s'
                AND NOT {running if capabilities.has(session, self._runs, "SELECT") else "false"} THEN 'unconfirmed'
        END"""
        record = f"""
            UPDATE {self.rows} b SET at = now(), result = {outcome} FROM {self.letters} d
            WHERE b.act_id = :id AND b.result = 'replayed' AND d.id = b.letter_id AND {outcome} IS NOT NULL"""
        # The console records them too, and two such updates could deadlock.
        session.execute(text(f"SELECT pg_advisory_xact_lock(hashtextextended('{self.rows}', :id))"), values)
        session.execute(text(record), values)
        # `sent` leaves out the dead letters that were pruned or erased, which will never have an outcome.
        count = f"""
            WITH sent AS MATERIALIZED (
                SELECT consumer, job_id FROM {self.letters} WHERE id = ANY(ARRAY(
                    SELECT letter_id FROM {self.rows} b JOIN {self.acts} a ON a.id = b.act_id
                    WHERE a.id = :id AND result = 'replayed' AND a.state = 'running' AND a.stop_after IS NOT NULL
                ))
            )
            SELECT (SELECT count(*) FROM sent), count(*) FILTER (WHERE result = 'failed_again'),
                count(*) FILTER (WHERE result IN ('succeeded', 'unconfirmed')), (
                    SELECT count(*) FILTER (WHERE (consumer, job_id) IN (
                        SELECT consumer, job_id FROM {self.inbox} job
                        WHERE consumer = ANY(ARRAY(SELECT DISTINCT consumer FROM sent))
                            AND job_id = ANY(ARRAY(SELECT job_id FROM sent)) AND ({self._is_deferred("job")})
                    )) FROM sent
                ), (SELECT {self._count_retrying()} FROM {self.acts} act WHERE id = :id)
            FROM {self.rows} WHERE act_id = :id"""
        return ReplayCounts(*session.execute(text(count), values).one())

    def _is_deferred(self, row: str) -> str:
        """Return the condition that an inbox row has asked to wait, or is behind one or a blocking dead letter."""
        has_asked = f"{LAST_FAILURE} ->> 'kind' IN {_REQUESTS_TO_WAIT}"
        same_key = f"service = {row}.service AND ordering_key = {row}.ordering_key AND sequence < {row}.sequence"
        is_pending = f"SELECT status = 'pending_review' FROM {self.letters} WHERE id = place.letter_id"
        return f"""{has_asked} OR {row}.sequence IS NOT NULL AND (
            (SELECT {has_asked} FROM {self.inbox} WHERE {same_key} ORDER BY sequence LIMIT 1)
            OR (SELECT true FROM {self._places} place WHERE {same_key} AND blocks AND ({is_pending}) LIMIT 1)
        )"""

    def can_record(self, session: Session) -> bool:
        """Return whether this role may call `record_outcomes`."""
        return capabilities.has(session, self.rows, "UPDATE")

    def close(self, session: Session, act_id: int) -> None:
        """Mark an operation done once all its dead letters are processed, and settled once all outcomes are known."""
        waits = f"SELECT FROM {self.rows} WHERE act_id = :id AND result IS NULL"
        query = f"""
            UPDATE {self.acts} SET state = 'done', ended_at = now()
            WHERE id = :id AND state = 'running' AND NOT EXISTS ({waits})"""
        session.execute(text(query), {"id": act_id})
        # A dead letter that was pruned or erased has no outcome any more.
        open_rows = f"""
            SELECT FROM {self.rows} b JOIN {self.letters} d ON d.id = b.letter_id
            WHERE b.act_id = :id AND b.result = 'replayed'"""
        query = f"""
            UPDATE {self.acts} SET settled_at = now()
            WHERE id = :id AND state <> 'running' AND settled_at IS NULL AND NOT EXISTS ({open_rows})"""
        session.execute(text(query), {"id": act_id})

    def stop(self, session: Session, service: str, act_id: int, state: ActState) -> bool:
        """Stop an operation, leaving its remaining dead letters open. Return False if it was not running."""
        query = f"""
            UPDATE {self.acts} SET state = :state, ended_at = now()
            WHERE service = :service AND id = :id AND state = 'running' RETURNING 1"""
        return session.scalar(text(query), {"id": act_id, "service": service, "state": str(state)}) is not None

    def prune(self, session: Session, service: str) -> int:
        """Delete expired operations and return their number."""
        query = f"""
            WITH old AS (
                DELETE FROM {self.acts} WHERE service = :service AND settled_at < now() - interval '{KEPT} d'
                RETURNING id
            ), rows AS (DELETE FROM {self.rows} WHERE act_id IN (SELECT id FROM old))
            SELECT count(*) FROM old"""
        return int(session.scalar(text(query), {"service": service}) or 0)

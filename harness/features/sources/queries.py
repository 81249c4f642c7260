"""Records of ingested messages, written if `harness_keep_received` is set."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, cast

from sqlalchemy import CursorResult, text
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.outcomes.state import JobState
from harness.schema.tables import Tables
from harness.store.enqueue import Statement, to_base64, with_texts
from harness.store.fence import Key
from harness.store.inbox import dumps
from harness.store.pruning import BATCH, PruneRun
from harness.store.state import STATE_COLUMNS, Classifier, load_state

#: The source, job key, task, digest and, if bodies are retained, the message.
ReceivedRow = tuple[str, Key, str, bytes | None, Message | None]
#: The listing's names for the states of a job that has ended.
_ENDED = {JobState.done: "done", JobState.failed: "dead", JobState.cancelled: "dead"}


@dataclass(frozen=True, slots=True)
class ReceivedMessage:
    """An ingested message. `state` is waiting, done, dead, or None if no longer known."""

    id: int
    source: str
    job_id: str
    task: str
    digest: str | None
    received_at: datetime
    state: str | None
    ended_at: datetime | None


class ReceivedMessages:
    """Queries on `received`."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        name = tables.received.fullname
        fences = tables.processed_jobs
        self._insert = with_texts(
            f"""
            INSERT INTO {name} (service, source, consumer, task, job_id, digest, body, headers)
            SELECT :service, r.source, r.consumer, r.task, r.job_id, decode(r.digest, 'base64'),
                decode(r.body, 'base64'), convert_to(r.headers, 'UTF8')
            FROM json_to_recordset(CAST(:rows AS json)) AS r(
                source text, consumer text, task text, job_id text, digest text, body text, headers text
            )
            RETURNING id
            """,
            "rows",
            "service",
        )
        ended = "f.consumer = r.consumer AND f.job_id = r.job_id AND f.state IN ('done', 'dead')"
        self._record_outcomes = f"""
            WITH part AS MATERIALIZED (
                SELECT id, consumer, job_id, state FROM {name}
                WHERE service = :service AND state IS DISTINCT FROM 'done' AND id > :after ORDER BY id LIMIT :limit
            ), noted AS (
                UPDATE {name} r SET (state, ended_at) = (SELECT f.state, f.processed_at FROM {fences.fullname} f
                    WHERE {ended})
                WHERE id = ANY(ARRAY(
                    SELECT id FROM part r WHERE r.state IS DISTINCT FROM
                        coalesce((SELECT f.state FROM {fences.fullname} f WHERE {ended}), r.state)
                ))
            )
            SELECT max(id) FROM part
        """
        self._prune = f"""
            DELETE FROM {name} WHERE id = ANY(ARRAY(
                SELECT id FROM {name} WHERE service = :service AND received_at < now() - CAST(:kept AS interval)
                ORDER BY received_at LIMIT :limit
            ))
        """

    def insert(self, service: str, rows: Sequence[ReceivedRow]) -> Statement:
        """Build the statement that inserts `rows`."""
        made = [
            {
                "source": source,
                "consumer": key.consumer,
                "task": task,
                "job_id": key.job_id,
                "digest": None if digest is None else to_base64(digest),
                "body": None if message is None else to_base64(message.body),
                "headers": None if message is None else dumps(message.headers).decode("ascii"),
            }
            for source, key, task, digest, message in rows
        ]
        return Statement(self._insert, {"rows": json.dumps(made), "service": service})

    def find(
        self, session: Session, service: str, *, source: str | None, since: timedelta, limit: int
    ) -> list[ReceivedMessage]:
        """Return the messages received within the last `since`, newest first. The table must exist."""
        values: dict[str, Any] = {"service": service, "source": source, "since": since, "limit": limit}
        query = f"""
            WITH k AS MATERIALIZED (
                SELECT id, source, job_id, consumer, task, digest, received_at, state, ended_at
                FROM {self._tables.received.fullname}
                WHERE service = :service AND (CAST(:source AS text) IS NULL OR source = :source)
                  AND received_at >= now() - CAST(:since AS interval)
                ORDER BY received_at DESC, id DESC LIMIT :limit
            )
            SELECT k.id, k.source, k.job_id, k.task, encode(k.digest, 'hex') AS digest, k.received_at,
                k.state AS recorded_state, k.ended_at, {STATE_COLUMNS}
            FROM k {Classifier.of(session, self._tables).joins} ORDER BY k.received_at DESC, k.id DESC
        """
        return [_load(row) for row in session.execute(text(query), values)]

    def record_outcomes(self, session: Session, service: str, after: int, limit: int) -> int | None:
        """Copy the outcomes of `limit` jobs after row `after`, before their fences are pruned.

        Return the last row ID, or None at the end.
        """
        values = {"service": service, "after": after, "limit": limit}
        return cast(int | None, session.scalar(text(self._record_outcomes), values))

    def prune(self, session: Session, service: str, kept: timedelta, limit: int) -> int:
        """Delete up to `limit` rows older than `kept`, oldest first, and return their number."""
        values = {"service": service, "kept": kept, "limit": limit}
        return cast(CursorResult[Any], session.execute(text(self._prune), values)).rowcount


def prune_received(kept: timedelta | None, run: PruneRun) -> None:
    """Record the outcomes of received messages, and delete those older than `kept` (None: all).

    Must run before the fences are pruned, because they hold the outcomes.
    """
    received = run.store.get(ReceivedMessages)
    after: int | None = 0
    while after is not None:
        with run.database.begin("received") as session:
            after = received.record_outcomes(session, run.service, after, BATCH)
    deleted = BATCH
    while deleted == BATCH:
        with run.database.begin("received") as session:
            deleted = received.prune(session, run.service, kept or timedelta(0), BATCH)


def _load(row: Any) -> ReceivedMessage:
    current = load_state(row)
    facts = row.id, row.source, row.job_id, row.task, row.digest, row.received_at
    if current.state in _ENDED:
        return ReceivedMessage(*facts, _ENDED[current.state], current.since)
    if current.wait is not None or current.is_running:
        return ReceivedMessage(*facts, "waiting", row.ended_at)
    return ReceivedMessage(*facts, row.recorded_state, row.ended_at)  # the job's own rows have been pruned

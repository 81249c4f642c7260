"""Respect the fences that earlier releases wrote for integer and UUID IDs (see `harness.core.job_ids`)."""

import time
from collections.abc import Iterable
from weakref import WeakKeyDictionary

from sqlalchemy import text

from harness.core.job_ids import hash_id
from harness.db.database import Database
from harness.delivery.context import Context
from harness.delivery.types import Delivery

#: Seconds for which a process relies on its answer to whether a database has any hashed fence.
_ASK_EVERY = 60.0
#: That answer, and the monotonic time at which it expires.
_answers: WeakKeyDictionary[Database, tuple[bool, float]] = WeakKeyDictionary()


def inherit_hashed_fences(context: Context, deliveries: Iterable[Delivery]) -> None:
    """Copy the hashed fence of each job that has run, or that an operator has replaced with an edited job.

    Any other hashed job has had no effect, so a resend may run. If it is replayed, it moves to its plain ID first.
    The deliveries have the consumer of `context.delivery`.
    """
    if not (found := {each.key.job_id for each in deliveries if _may_have_hashed_fence(context, each)}):
        return
    ids = sorted(found)
    store = context.store
    fences = store.fence.table.fullname
    statement = f"""
        INSERT INTO {fences} AS fence (job_id, consumer, state, processed_at, digest, result, remember, closed)
        SELECT given.id, f.consumer, f.state, f.processed_at, f.digest, f.result, f.remember, true
        FROM unnest(CAST(:ids AS text[]), CAST(:hashes AS text[])) AS given (id, hash)
        JOIN {fences} f ON f.job_id = given.hash AND f.consumer = :consumer
        WHERE f.state = 'done' OR f.state = 'dead' AND (
            SELECT bool_or(starts_with(d.discard_reason, 'replaced by job ' || d.job_id))
            FROM {store.dead_letters.table.fullname} d
            WHERE d.service = :service AND d.job_id = f.job_id AND d.consumer = f.consumer
        )
        ON CONFLICT (job_id, consumer) DO UPDATE
        SET state = excluded.state, digest = excluded.digest, result = excluded.result, closed = true
        WHERE fence.state = 'waiting'"""
    job = context.delivery.arrival
    values = {"ids": ids, "hashes": [*map(hash_id, ids)], "consumer": job.consumer, "service": job.service}
    with context.begin("hashed_fence") as session:
        store.fence.set_lock_timeout(session, context.timeouts.fence_wait_ms)
        session.execute(text(statement), values)


def _may_have_hashed_fence(context: Context, delivery: Delivery) -> bool:
    job_id = delivery.key.job_id
    return delivery.converted_id == job_id or (job_id.removeprefix("-").isdecimal() and _has_hashed_fences(context))


def _has_hashed_fences(context: Context) -> bool:
    """Return whether any fence is hashed. Few databases have one, so most IDs that look like integers cost nothing."""
    found, until = _answers.get(context.database, (False, 0.0))
    if time.monotonic() >= until:
        first = f"SELECT min(job_id) FROM {context.store.fence.table.fullname} WHERE job_id > 'sha256:'"
        with context.begin("hashed_fence") as session:
            found = str(session.scalar(text(first))).startswith("sha256")
        _answers[context.database] = found, time.monotonic() + _ASK_EVERY
    return found

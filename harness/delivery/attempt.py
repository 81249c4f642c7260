"""One attempt: fence, handler, commit, in one transaction. Whatever goes wrong, nothing of it stays.

Begin at `attempt`; `_transaction` has the order of things. The second half is about the handler's connection: did
its transaction survive the handler, and is PostgreSQL away? `harness.delivery.external` uses it too.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from psycopg2 import Error
from psycopg2.extensions import TRANSACTION_STATUS_IDLE, TRANSACTION_STATUS_INERROR, TRANSACTION_STATUS_INTRANS
from sqlalchemy import func, literal, select
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError, PendingRollbackError
from sqlalchemy.orm import Session

from harness.core.errors import TransactionRefused
from harness.core.failpoints import failpoint
from harness.core.failure import Failure, Kind, classify
from harness.core.outcome import Completed, Duplicate, Stale, Times
from harness.core.text import bounded
from harness.db.database import Database
from harness.db.errors import RETRYABLE_SQLSTATES, DatabaseUnavailable, is_lock_timeout, is_unavailable, sqlstate
from harness.db.session import IN_FAILED_TRANSACTION, WorkSession
from harness.delivery.protocol import settle, take_fence
from harness.delivery.types import Delivery, Failed, Job, Limits, job_of
from harness.delivery.verdict import take_turn
from harness.store.fence import FenceState
from harness.store.inbox import InboxRow
from harness.store.store import Store

Handler = Callable[[Session, Job], Any]
#: Turns a handler's result into bytes, where someone may still ask for it. Empty for a result that can't be kept.
Keep = Callable[[Any], bytes]

#: SQLSTATEs of a server that can't write: disk_full, io_error, read_only_sql_transaction.
_CANNOT_WRITE = ("53100", "58030", "25006")
_SWALLOWED_BYTES = 2_000


class ConnectionLost(DatabaseUnavailable):
    """The connection broke while the handler ran, or at COMMIT: the job itself may be the cause."""

    def __init__(self, raw: Any, error: BaseException) -> None:
        known = classify(error)
        words = f"{raw.last_words} ({known.error_type})" if raw.last_words else f"{known.error_type}: {known.message}"
        super().__init__(f"its connection to PostgreSQL broke: {words}")
        self.failure = replace(known, kind=Kind.crashed, message=str(self), delay=None)


def attempt(
    database: Database, store: Store, delivery: Delivery, handler: Handler, limits: Limits, keep: Keep | None = None
) -> Completed | Duplicate | Stale:
    """Run the handler behind the fence and commit.

    After a deadlock or a serialization failure it runs again at once, `immediate_attempts` times in all.

    Raises DatabaseUnavailable (ConnectionLost once the handler was called), Failed, or DBAPIError if the fence is held
    too long. Then the transaction is rolled back. If the answer to COMMIT was lost, the fence tells the next attempt
    what happened.
    """
    for number in range(1, limits.immediate_attempts + 1):
        try:
            with open_session(database) as (session, connection):
                failpoint("before work", delivery.key.job_id)
                outcome = _transaction(session, connection, store, delivery, handler, limits, keep)
            failpoint("work committed", delivery.key.job_id)
            return outcome
        except Failed as failed:
            if (
                number == limits.immediate_attempts
                or sqlstate(database_error_behind(failed.error)) not in RETRYABLE_SQLSTATES
            ):
                raise
            time.sleep(random.uniform(0, 0.01 * 2**number))
    raise AssertionError("unreachable: the last attempt returns or raises")


def _transaction(
    session: WorkSession,
    connection: Connection,
    store: Store,
    delivery: Delivery,
    handler: Handler,
    limits: Limits,
    keep: Keep | None,
) -> Completed | Duplicate | Stale:
    """Fence, handler, commit."""
    began = time.perf_counter()
    try:
        taken, row = _take_fence_and_row(session, store, delivery, limits)
        failpoint("after_fence", delivery.key.job_id)
        if not taken:
            outcome = settle(session, store, delivery)
            Session.commit(session)
            return outcome
        refuse_late(session, delivery, row, limits)
    except DBAPIError as error:
        if is_lock_timeout(error):
            raise
        if is_unavailable(error):
            raise DatabaseUnavailable(str(error.orig)) from error
        raise Failed(error) from error

    raw: Any = connection.connection.dbapi_connection
    fenced = time.perf_counter()
    result = call_handler(session, raw, handler, job_of(delivery, row))
    worked = time.perf_counter()
    with committing(raw):
        if keep is not None:
            store.fence.keep_result(session, delivery.key, keep(result))
        if row is not None and row.letter_id is not None:
            store.dead_letters.resolve(session, delivery.key, delivery.worker)
        failpoint("work written", delivery.key.job_id)
        Session.commit(session)
    times = Times(fenced - began, worked - fenced, time.perf_counter() - worked)
    return Completed(result, row.attempts + 1 if row else 1, times)


def _take_fence_and_row(
    session: Session, store: Store, delivery: Delivery, limits: Limits
) -> tuple[bool, InboxRow | None]:
    """Take the fence as `done` and, for a delivery from the relay, its inbox row. False if it can't have both."""
    if not take_fence(session, store, delivery, FenceState.DONE, limits):
        return False, None
    if delivery.generation is None:
        return True, None
    if delivery.ordered is not None:
        take_turn(session, store, delivery)
    # With next steps the row outlives the commit. The broker's message may be gone by then: while this transaction was
    # open, a second delivery may have dropped it.
    take_row = store.inbox.lock if delivery.has_next_steps else store.inbox.claim
    row = take_row(session, delivery.key, delivery.generation)
    if row is None:
        Session.rollback(session)  # the fence was free, but the row has gone on without this delivery
        return False, None
    return True, row


def refuse_late(session: Session, delivery: Delivery, row: InboxRow | None, limits: Limits) -> None:
    """Raise Failed for a job that is expired or too old. The database's clock is asked only if the message gives cause.

    Too old: the fence of an earlier run may have been pruned, so nobody can tell whether the job is new.
    """
    if delivery.expires is not None and session.scalar(select(func.now() >= literal(delivery.expires))):
        raise Failed(Failure(Kind.expired, "Expired", f"expired at {delivery.expires.isoformat()} before it could run"))
    if delivery.sent_at is None or (row is not None and row.letter_id is not None):
        return  # a replay is a person's decision
    if limits.too_old == math.inf:
        return
    limit = timedelta(seconds=limits.too_old)
    if row is not None:
        # What counts is the age at which the job came into the inbox: it may have waited there for long.
        late = row.created_at - delivery.sent_at > limit
    else:
        late = datetime.now(UTC) - delivery.sent_at > limit / 2 and bool(
            session.scalar(select(func.now() - literal(delivery.sent_at) > limit))
        )
    if late:
        text = (
            f"sent at {delivery.sent_at.isoformat()}: its fence may have been pruned, so whether it ran can't be told"
        )
        raise Failed(Failure(Kind.too_old, "TooOld", text))


def call_handler(session: WorkSession, raw: Any, handler: Handler, job: Job) -> Any:
    """Call the handler in the transaction that has its fence. Raises ConnectionLost or Failed."""
    raw.at_work, raw.ended = True, False
    try:
        result = handler(session, job)
        session.flush()
        check_still_open(raw)
        return result
    except BaseException as error:
        if raw.is_lost:
            raise ConnectionLost(raw, error) from error
        refusal = _server_refusal(error) if _is_of(raw, error) else None
        raise Failed(refusal or swallowed_failure(error, raw) or error) from error
    finally:
        raw.at_work = False


@contextmanager
def committing(raw: Any) -> Iterator[None]:
    """For what follows the handler, up to COMMIT. Raises ConnectionLost or Failed."""
    try:
        yield
    except Exception as error:
        if raw.is_lost:
            raise ConnectionLost(raw, error) from error
        raise Failed(_server_refusal(error) or error) from error


# -- the handler's session and connection ------------------------------------------------------------------------------
# `raw` is the driver's connection (`harness.store.session.GuardedConnection`): it notes what the handler did to it.


@contextmanager
def open_session(database: Database) -> Iterator[tuple[WorkSession, Connection]]:
    """A session for a handler, with its connection. Whatever the handler leaves open ends with it."""
    try:
        connection = database.engine.connect()
    except DBAPIError as error:
        raise DatabaseUnavailable(f"cannot connect: {error.orig}") from error
    with connection:
        session = WorkSession(bind=connection, expire_on_commit=False)
        try:
            yield session, connection
        finally:
            _end(session, connection)


def _end(session: WorkSession, connection: Connection) -> None:
    try:
        Session.close(session)
        raw: Any = None if connection.invalidated else connection.connection.dbapi_connection
        if raw is None or not (raw.due or raw.info.transaction_status == TRANSACTION_STATUS_IDLE):
            # SQLAlchemy believes that the transaction is over: the next user of the connection would go on in it.
            connection.invalidate()
    except DBAPIError:
        connection.invalidate()


def check_still_open(raw: Any) -> None:
    """Raise TransactionRefused if the transaction has failed or ended: COMMIT would succeed and keep nothing."""
    status = raw.info.transaction_status
    if status == TRANSACTION_STATUS_INERROR:
        raise _transaction_failed(raw)
    if status != TRANSACTION_STATUS_INTRANS or raw.ended:
        raise TransactionRefused(
            "The transaction that belongs to the harness has ended while the handler ran: it was rolled back, by the "
            "handler or after a flush that failed, and the handler went on. Nothing is committed. Let the exception "
            "through, or use `with session.begin_nested():` for what may fail."
        )


def swallowed_failure(error: BaseException, raw: Any) -> TransactionRefused | None:
    """The real error, if `error` is only the consequence of an earlier one that the handler swallowed; else None.

    Also None if the earlier one is a deadlock or the like: the job then runs again at once.
    """
    if raw.failed and raw.failed[0] in RETRYABLE_SQLSTATES:
        return None
    root: Any = error.orig if isinstance(error, DBAPIError) else error
    if isinstance(root, Error):
        cursor = getattr(root, "cursor", None)
        if root.pgcode != IN_FAILED_TRANSACTION or cursor is None or cursor.connection is not raw:
            return None
    elif not (isinstance(error, PendingRollbackError) and raw.ended):
        return None
    refused = _transaction_failed(raw)
    refused.__cause__ = error
    return refused


def _transaction_failed(raw: Any) -> TransactionRefused:
    swallowed = f" What it swallowed: {bounded(raw.failed[1], _SWALLOWED_BYTES)}" if raw.failed else ""
    return TransactionRefused(
        "A statement of the handler failed and the handler went on: PostgreSQL has given up the whole transaction, "
        "so nothing of it can be committed. Let the exception through, or run the statement that may fail inside "
        f"`with session.begin_nested():`.{swallowed}"
    )


def _server_refusal(error: BaseException) -> Failure | None:
    """The failure, if PostgreSQL answers but can't write; None for any other error.

    A full disk or a read-only server is no fault of the job, which waits without spending an attempt. Out of memory, or
    beyond a configured limit, may well be: a failed attempt.
    """
    if sqlstate(database_error_behind(error)) not in _CANNOT_WRITE:
        return None
    return replace(classify(error), kind=Kind.not_ready, delay=None)


def is_short_of_resources(raw: Any, error: BaseException) -> bool:
    """Does PostgreSQL say, on this connection, that it can't serve now: no space, no memory, or read-only?"""
    code = sqlstate(database_error_behind(error))
    return _is_of(raw, error) and (code.startswith("53") or code in _CANNOT_WRITE)


def _is_of(raw: Any, error: BaseException) -> bool:
    """Did a statement on this connection raise the error? The handler may use other databases, too."""
    cursor = getattr(getattr(database_error_behind(error), "orig", None), "cursor", None)
    return cursor is not None and cursor.connection is raw


def database_error_behind(error: BaseException | Failure) -> BaseException:
    """SQLAlchemy's error among the causes of `error`, else `error` itself."""
    if isinstance(error, Failure):
        return RuntimeError(error.message)
    cause: BaseException | None = error
    for _ in range(10):
        if cause is None or isinstance(cause, DBAPIError):
            break
        cause = cause.__cause__ or cause.__context__
    return error if cause is None else cause

"""The replay sweep, which replays the dead letters whose `can_replay` gate allows it."""

import logging
import math
import random
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import func, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.core.callables import NotAwaited, require_value
from harness.core.errors import HarnessError, Refused
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.db.session import WorkSession, guarded
from harness.delivery.types import JobSpec
from harness.failures.failure import Reason
from harness.failures.reasons import RULES
from harness.maintenance.replay import replay
from harness.outcomes.outcome import Events, Swept
from harness.store.audit import Action
from harness.store.dead_letters import DeadLetter
from harness.store.replay_order import ReplayOrder, sort_within_keys
from harness.store.store import Store
from harness.transaction.sqlalchemy.app_sessions import AppSessions

log = logging.getLogger("harness")

_CONTEXT_HINT = (
    ". can_replay runs outside the task's base class. If it needs Flask's application context, pass sessions=db to "
    "Harness, or use `with flask_app.app_context():` in it"
)
#: The lock timeout of the sweep, which retries on its next run.
WAIT_MS_OF_SWEEP = 500

#: Reads the arguments from a message: `(args, kwargs)`. May raise anything.
Decode = Callable[[Message], tuple[Sequence[Any], Mapping[str, Any]]]
#: Returns whether a dead letter's message arrived after the fence of an earlier run could have been pruned.
IsLate = Callable[[JobSpec, DeadLetter], bool]
GATE_OPEN = "allowed by can_replay"


def sweep(
    database: Database,
    store: Store,
    jobs: Mapping[str, JobSpec],
    actor: str,
    events: Events,
    decode: Decode,
    reason: Reason | None = None,
    timeout: float = math.inf,
    is_late: IsLate = lambda job, letter: False,
    sessions: AppSessions | None = None,
) -> dict[str, int]:
    """Replay the pending dead letters whose gate allows it, for up to `timeout` seconds. Safe to run concurrently.

    Returns counts of:
        replayed: Returned to the inbox.
        resolved: The job had already succeeded.
        not_yet: The gate returned false.
        surfaced: Too old or replayed too often, and now left to an operator.
        skipped: Not reached in time, held by another process, behind a pending dead letter of its ordering key, or the
            arguments do not fit the handler.
        failed: The gate or the database raised. The error is logged.
    """
    counts = dict.fromkeys(("replayed", "resolved", "not_yet", "surfaced", "skipped", "failed"), 0)
    pending: list[tuple[JobSpec, int]] = []
    for job in (job for job in jobs.values() if job.can_replay is not None):
        with database.begin("replay_sweep") as session:
            ids = store.dead_letters.pending_ids(session, job.service, job.task, job.consumer, reason)
        pending += [(job, letter_id) for letter_id in ids]
    for job, letter_id in _yield_until_timeout(_arrange(database, store, pending), timeout):
        try:
            with gate_context(sessions):
                counts[_sweep_one(database, store, job, letter_id, actor, events, decode, is_late)] += 1
        except DatabaseUnavailable:
            raise
        except Exception as error:
            if isinstance(error, DBAPIError) and error.connection_invalidated:
                raise DatabaseUnavailable(str(error.orig)) from error
            hint = _CONTEXT_HINT if isinstance(error, RuntimeError) else ""
            log.exception("replay sweep: skipping dead letter %d of %s%s", letter_id, job.task, hint)
            counts["failed"] += 1
    if unreached := len(pending) - sum(counts.values()):
        log.warning("replay sweep: out of time, leaving %d dead letters to later sweeps", unreached)
        counts["skipped"] += unreached
    totals = {name: counts[name] for name in ("replayed", "not_yet", "surfaced", "failed")}
    if any(totals.values()):
        events.emit(Swept(**totals, service=next(iter(jobs.values())).service))
    return counts


def _arrange(database: Database, store: Store, pending: list[tuple[JobSpec, int]]) -> list[tuple[JobSpec, int]]:
    """Put the dead letters of each ordering key, which may belong to several jobs, in its order."""
    if len(pending) < 2:
        return pending
    jobs = {letter_id: job for job, letter_id in pending}
    with database.begin("replay_sweep") as session:
        keys = store.get(ReplayOrder).read_keys(session, pending[0][0].service, list(jobs))
    return [(jobs[letter_id], letter_id) for letter_id in sort_within_keys(list(jobs), keys)]


def _yield_until_timeout(items: Sequence[tuple[JobSpec, int]], timeout: float) -> Iterator[tuple[JobSpec, int]]:
    """Yield items for up to `timeout` seconds, and at least one.

    They come in order, unless half the time gets through less than half of them. Then the rest of it begins at a random
    place, so that repeated calls reach every item, even if the first ones never leave.
    """
    began = time.monotonic()
    rest = deque(items)
    may_jump = True
    while rest:
        yield rest.popleft()
        if (elapsed := time.monotonic() - began) >= timeout:
            return
        if may_jump and elapsed >= timeout / 2 and rest:
            may_jump = False
            rest.rotate(random.randrange(len(rest)) if 2 * len(rest) > len(items) else 0)


def _sweep_one(
    database: Database,
    store: Store,
    job: JobSpec,
    letter_id: int,
    actor: str,
    events: Events,
    decode: Decode,
    is_late: IsLate,
) -> str:
    with gate_session(database) as session:
        # The claim lasts as long as this transaction, and so until the replay's own transaction is committed.
        letter = store.dead_letters.try_lock_for_sweep(session, job.service, letter_id)
        if letter is None:
            return "skipped"
        if why := _get_review_reason(session, job, letter, is_late):
            return _surface(database, store, letter, actor, why)
        try:
            arguments = gate_arguments(job, letter.message, decode)
        except Exception as error:
            log.info("replay sweep: dead letter %d of %s has no arguments for its gate: %s", letter_id, job.task, error)
            return "skipped"
        if job.on_begin is not None:
            job.on_begin(session, letter.tenant)
        if not ask_gate(job, session, arguments):
            return "not_yet"
        try:
            options: dict[str, Any] = {"seen": letter.replays, "wait_ms": WAIT_MS_OF_SWEEP}
            return str(replay(database, store, job.service, letter_id, actor, events, GATE_OPEN, **options))
        except Refused as error:
            log.info("replay sweep: %s", error)
            return "skipped"


def _get_review_reason(session: Session, job: JobSpec, letter: DeadLetter, is_late: IsLate) -> str | None:
    """Return why the sweep must leave this dead letter to an operator, or None."""
    if why := RULES[letter.reason].needs_review:
        return why
    if not letter.replays and is_late(job, letter):  # it may have failed before its age was checked
        return RULES[Reason.too_old].needs_review
    if letter.replays >= job.max_replays:
        return f"replayed {letter.replays} times already (max_replays = {job.max_replays})"
    now: datetime = session.execute(select(func.now())).scalar_one()
    if _has_expired(letter.message, now):
        return RULES[Reason.expired].needs_review
    if now - letter.created_at > timedelta(seconds=job.max_age):
        return f"older than {timedelta(seconds=job.max_age)} (max_age)"
    return None


def _has_expired(message: Message, now: datetime) -> bool:
    try:
        expires = datetime.fromisoformat(str(message.headers.get("expires")))
    except ValueError:
        return False
    return now >= expires.replace(tzinfo=expires.tzinfo or UTC)


def _surface(database: Database, store: Store, letter: DeadLetter, actor: str, why: str) -> str:
    with database.begin("surface", letter.job_id) as session:
        now = store.dead_letters.get(session, letter.service, letter.id, lock=True)
        if now is None or (now.status, now.surfaced, now.replays) != ("pending_review", None, letter.replays):
            return "skipped"
        store.dead_letters.surface(session, letter.id, why)
        store.dead_letters.audit_action(session, letter, actor, Action.surfaced, why)
    log.warning("dead letter %d of %s needs review: %s", letter.id, letter.task, why)
    return "surfaced"


#: Statement timeout for gates, in seconds.
STATEMENT_TIMEOUT = 30


@contextmanager
def gate_context(sessions: AppSessions | None) -> Iterator[None]:
    """Enter the context that `sessions` gives a handler, such as Flask's application context."""
    with ExitStack() as stack:
        if sessions is not None:
            with suppress(Exception):  # `sessions` may not work in this process, and a gate may not need it
                source = sessions.resolve()
                stack.enter_context(source.context())
                if source.registry is not None and not source.registry.has():
                    stack.callback(_remove_scoped_session, source.registry)
        yield


def _remove_scoped_session(registry: Any) -> None:
    """End the session that a gate has opened. It would stay in its transaction, and never replace a lost connection."""
    if registry.has() and isinstance(session := registry(), Session):
        registry.clear()
        with suppress(DBAPIError):
            session.close()


@contextmanager
def gate_session(database: Database) -> Iterator[Session]:
    """Open a read-only transaction for a gate. It is always rolled back."""
    try:
        connection = database.engine.connect()
    except DBAPIError as error:
        raise DatabaseUnavailable(f"cannot connect: {error.orig}") from error
    with connection:
        session = WorkSession(bind=connection, expire_on_commit=False)
        session.execute(text(f"SET TRANSACTION READ ONLY; SET LOCAL statement_timeout = '{STATEMENT_TIMEOUT}s'"))
        try:
            with guarded(connection):
                yield session
        finally:
            Session.close(session)


def ask_gate(job: JobSpec, session: Session, arguments: Mapping[str, Any]) -> bool:
    """Call the gate. Raises its exception, or GateFault."""
    gate = job.can_replay
    if gate is None:
        return False
    try:
        allowed = require_value(gate(session, arguments), f"{job.task}: can_replay=")
    except NotAwaited:
        return False
    # Fails if the gate has written, or has swallowed the error of a statement.
    session.flush()
    read_only = session.scalar(text("SELECT current_setting('transaction_read_only')"))
    if read_only != "on":
        raise GateFault(f"the gate of {job.task} has ended the read-only transaction that it was given")
    return bool(allowed)


class GateFault(HarnessError):
    """The gate ended the transaction that it was given."""


def gate_arguments(job: JobSpec, message: Message, decode: Decode) -> dict[str, Any]:
    """Return the message's validated arguments by name. Raises if they do not fit the handler."""
    args, kwargs = decode(message)
    return job.signature.by_name(*job.signature.validate(args, kwargs))

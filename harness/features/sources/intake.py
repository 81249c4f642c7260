"""Commit each received message as a job or a dead letter, then acknowledge it. This is shared by all source kinds."""

import hashlib
import logging
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.brokers.messages import SENT_AT, BrokerMessage, build_delivery, parse_timestamp
from harness.core.errors import HarnessError, TablesUnusable, Unrecorded
from harness.core.failpoints import failpoint
from harness.core.text import with_app
from harness.db.errors import DatabaseUnavailable, break_cycles, is_lock_timeout, sqlstate
from harness.delivery.conflicts import conflict_failure
from harness.delivery.context import Context, HandlerCall
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery
from harness.failures.failure import Failure, Kind, Reason
from harness.features.sources.incoming import Received, ReceiveState, known_state, receive_steps
from harness.features.sources.subscription import (
    STORE_PAUSE,
    HeldMessage,
    NotReadYet,
    Source,
    Subscription,
    read_message,
)
from harness.jobs.send.caller import run_steps
from harness.observe.reports import build_event
from harness.outcomes.outcome import Completed, Dead, JobEvent, MessageDuplicate, MessageReceived
from harness.runtime import Runtime
from harness.store.enqueue import Entry
from harness.store.fence import Key
from harness.store.inbox import Arrival

log = logging.getLogger("harness")

#: Errors from writing one message. `_affects_all_messages` identifies those that the message did not cause.
WRITE_ERRORS = (DBAPIError, ValueError, MemoryError, OverflowError)
#: A message that breaks a working database connection this often becomes a dead letter.
MAX_FAILURES = 5
#: The bytes of bodies that may share a statement. The driver copies it several times, and again if it fails.
MAX_BATCH_BYTES = 4 * 1024 * 1024
#: The largest body that a dead letter stores whole. It doubles in a statement, which PostgreSQL limits to 1 GiB.
MAX_STORED_BYTES = 256 * 1024 * 1024
#: The number of bytes kept when a body is truncated.
TRUNCATED_BYTES = 1_000_000


class CannotStore(HarnessError):
    """The database accepts no writes, so the messages stay held. `state` describes the problem for the log."""

    def __init__(self, why: str, state: str = "the database is unavailable") -> None:
        super().__init__(why)
        self.state = state


class Intake:
    """Store a subscription's messages, up to `batch` per transaction. `worker` names this process in dead letters."""

    def __init__(self, harness: Runtime, subscription: Subscription, worker: str, batch: int) -> None:
        self.harness = harness
        self.subscription = subscription
        self.worker = worker
        self.batch = batch
        self.held: list[HeldMessage] = []
        # Outages are waited out in the receiver's loop, which keeps serving the broker connection.
        self.timeouts = replace(harness.settings.timeouts, outage_hold=0.0)
        self._failures = self._unread = 0
        self._next_try = 0.0

    def due(self) -> list[HeldMessage]:
        """Return the messages that are ready to be stored."""
        now = time.monotonic()
        return [held for held in self.held if held.not_before <= now] if now >= self._next_try else []

    def settle(self) -> bool:
        """Store and acknowledge the due messages. Return False while the database is failing."""
        if due := self.due():
            try:
                self._store(due[: self.batch])
                self._failures = 0
            except CannotStore as error:
                self._failures += 1
                if should_log(self._failures):
                    log.warning("receive: %s, holding %d messages: %s", error.state, len(self.held), str(error)[:300])
                self._next_try = time.monotonic() + compute_backoff(self._failures)
                break_cycles(error)
            self._acknowledge()
        if self.held and not self.subscription.holds:
            self.requeue_all()
        return not self._failures

    def _acknowledge(self) -> None:
        stored = [(held, held.event) for held in self.held if held.event is not None]
        self.held = [held for held in self.held if held.event is None]
        for _, event in stored:
            self.harness.report(event)
        if stored:
            self.subscription.acknowledge([held for held, _ in stored])
        for held, _ in stored:
            failpoint("take_acknowledged", held.job_id)

    def requeue_all(self) -> None:
        """Return all held messages to the broker."""
        held, self.held = self.held, []
        if held:
            self.subscription.requeue(held)

    def finish(self, seconds: float) -> None:
        """Keep trying to store the held messages for up to `seconds`."""
        end = time.monotonic() + seconds
        while self.held and time.monotonic() < end:
            self._next_try = 0.0
            if not self.due() or not self.settle():
                time.sleep(0.2)

    def wait_for_database(self, stop: threading.Event) -> bool:
        """Wait until the database is readable. Return False if `stop` is set first."""
        failures = 0
        while not stop.is_set():
            try:
                self._ping()
                return True
            except Exception as error:
                failures += 1
                if should_log(failures):
                    state = "unavailable" if isinstance(error, DatabaseUnavailable) else "not ready"
                    why = describe(error) if isinstance(error, DBAPIError) else str(error).splitlines()[0][:300]
                    log.warning("receive: the database is %s, ingestion is paused: %s", state, why)
                stop.wait(compute_backoff(failures))
        return False

    def _ping(self) -> None:
        with self.harness.database.begin("ping") as session:
            self.harness.store.inbox.seconds_until_due(session, self.harness.settings.service)

    # Storing

    def _store(self, batch: Sequence[HeldMessage]) -> None:
        """Store as many messages as possible and set their `event`. Raises CannotStore."""
        batch = [held for held in batch if self._is_read(held)]
        jobs = [held for held in batch if isinstance(held.content, Entry) and not held.is_replay]
        others = [held for held in batch if held not in jobs]
        try:
            for part in _split_by_size(jobs) if len(jobs) > 1 else ():
                self._write_jobs(part)
        except (DatabaseUnavailable, TablesUnusable, *WRITE_ERRORS) as error:
            break_cycles(error)  # the remaining messages are tried separately below
        first: CannotStore | None = None
        for held in (*jobs, *others):
            if held.event is not None or held.not_before > time.monotonic():
                continue
            try:
                self._store_one(held)
            except CannotStore as error:
                if first is not None:
                    raise  # a second failure points to the database
                first = error
                break_cycles(error)
        if first is not None:
            raise first

    def _is_read(self, held: HeldMessage) -> bool:
        """Retry a message whose attachments could not be stored. Return False if it must keep waiting."""
        if not isinstance(held.content, NotReadYet):
            return True
        held.content = held.content.retry()
        if not isinstance(held.content, NotReadYet):
            self._unread = 0
            return True
        self._unread += 1
        if should_log(self._unread):
            log.warning("receive: source %s: messages are held: %s", held.source.name, held.content.why)
        held.not_before = time.monotonic() + STORE_PAUSE
        return False

    def _store_one(self, held: HeldMessage) -> None:
        if held.failures:
            self._require_database()  # only a failure on a working database counts against the message
        try:
            if held.is_replay:
                self._replay(held)
            elif isinstance(held.content, Entry):
                self._write_jobs([held])
            elif isinstance(held.content, Failure) and not self._is_known(held):
                self._write_dead_letter(held, held.content, held.delivery)
        except (DatabaseUnavailable, Unrecorded) as error:
            self._count_failure(held, error)
            text = f"Storing this message failed {held.failures} times while PostgreSQL was available: {error}"
            fingerprint = f"{held.source.name}:unstorable"
            self._write_dead_letter(held, Failure(Kind.undecodable, "Unstorable", text, fingerprint=fingerprint))
        except TablesUnusable as error:
            cause = error.__cause__
            raise _build_store_error(cause if isinstance(cause, DBAPIError) else error) from error
        except WRITE_ERRORS as error:
            if is_lock_timeout(error):
                # An open transaction has inserted the same job. Continue with the other messages.
                held.not_before = time.monotonic() + self.timeouts.busy_delay
                return
            if _affects_all_messages(error):
                raise _build_store_error(error) from error
            self._write_dead_letter(held, _unwritable(error))

    def _write_jobs(self, batch: Sequence[HeldMessage]) -> None:
        entries = [held.content for held in batch if isinstance(held.content, Entry)]
        with self.harness.database.begin("receive", batch[0].job_id) as session:
            self.harness.store.fence.set_lock_timeout(session, self.timeouts.fence_wait_ms)
            messages = [held.received.message for held in batch]
            results = run_steps(self.harness, session, receive_steps(self.harness, entries, messages))
        for held, entry, result in zip(batch, entries, results, strict=True):
            held.event = _build_event(held.source, entry.arrival, result)

    def _is_known(self, held: HeldMessage) -> bool:
        """Return whether a message from a dead-letter queue was already ingested."""
        if held.intended_entry is None:
            return False
        with self.harness.database.begin("receive_known", held.intended_entry.arrival.job_id) as session:
            state = known_state(self.harness, session, held.intended_entry)
            if state is None and self._has_dead_letter(session, held, held.intended_entry):
                state = ReceiveState.dead
        if state is None:
            return False
        result = Received(held.intended_entry.arrival.job_id, state)
        held.event = _build_event(held.source, held.intended_entry.arrival, result)
        return True

    def _has_dead_letter(self, session: Session, held: HeldMessage, entry: Entry) -> bool:
        """Return whether the source has a dead letter for this event, under its event ID or the broker's ID."""
        store = self.harness.store
        by_broker_id = replace(held, event_id="").source_arrival()
        fence = store.fence.get(session, Key(by_broker_id.job_id, by_broker_id.consumer))
        if fence is not None and fence.digest == by_broker_id.digest:
            return True
        dead_letter = store.dead_letters.get_open(session, Key(held.event_id, by_broker_id.consumer))
        # Compare arguments, not bytes: each copy may carry its own failure time or error.
        first = dead_letter and read_message(held.source, BrokerMessage(dead_letter.message, redelivered=False))
        return isinstance(first, Entry) and first.arrival.digest == entry.arrival.digest

    def _replay(self, held: HeldMessage) -> None:
        """Ingest a replayed dead letter under the source's fence."""
        delivery = build_delivery(held.received, self.harness.settings.service, held.source.spec.consumer)
        delivery = replace(delivery, arrival=held.source_arrival(), eta=None, expires=None, sent_at=None)
        if isinstance(held.content, Failure):
            self._write_dead_letter(held, held.content, delivery)
            return
        assert isinstance(held.content, Entry)
        entry = held.content
        results: list[Received] = []

        def call(args: Any, kwargs: Any, session: Any, job: Any) -> None:
            results[:] = run_steps(self.harness, session, receive_steps(self.harness, [entry], [held.received.message]))

        database = self.harness.database
        store = self.harness.store
        outcome = Executor(
            Context(database, store, delivery, self.timeouts, held.source.spec), HandlerCall((), {}, call)
        ).run()
        if isinstance(outcome, Completed) and results:
            held.event = _build_event(held.source, entry.arrival, results[0])
        else:
            held.event = build_event(delivery.arrival, outcome)

    def _write_dead_letter(self, held: HeldMessage, failure: Failure, delivery: Delivery | None = None) -> None:
        """Write the dead letter, shortening the message step by step if PostgreSQL rejects it."""
        delivery = delivery or Delivery(held.source_arrival(), worker=self.worker)
        shortened: tuple[Callable[[BrokerMessage], BrokerMessage], ...] = (_truncate,)
        if len(held.received.message.body) <= MAX_STORED_BYTES:
            shortened = (lambda received: received, BrokerMessage.with_plain_headers, _truncate)
        for shorten in shortened:
            try:
                arrival = replace(delivery.arrival, message=shorten(held.received).message)
                self._record(held, replace(delivery, arrival=arrival), failure)
                return
            except WRITE_ERRORS as error:
                if _affects_all_messages(error):
                    raise _build_store_error(error) from error
                log.warning("receive: cannot store the complete message in a dead letter (%s)", type(error).__name__)
            except Unrecorded as error:
                self._count_failure(held, error)
        raise CannotStore("cannot store the message, even truncated")

    def _record(self, held: HeldMessage, delivery: Delivery, failure: Failure) -> None:
        context = Context(self.harness.database, self.harness.store, delivery, self.timeouts, held.source.spec)
        failpoint("before_take_dead_letter", delivery.arrival.job_id)
        outcome = Executor(context, failure).run()
        held.event = build_event(delivery.arrival, outcome)
        failpoint("after_take_dead_letter", delivery.arrival.job_id)

    def _count_failure(self, held: HeldMessage, error: Exception) -> None:
        """Raise CannotStore, unless this message has repeatedly broken a connection that was working."""
        if not _may_be_caused_by_message(error):
            raise CannotStore(str(error)) from error
        held.failures += 1
        if held.failures < MAX_FAILURES:
            raise CannotStore(str(error)) from error
        self._require_database()

    def _require_database(self) -> None:
        try:
            self._ping()
        except (DatabaseUnavailable, DBAPIError) as error:
            raise CannotStore(str(error)) from error


def _split_by_size(messages: Sequence[HeldMessage]) -> Iterator[list[HeldMessage]]:
    """Yield consecutive groups of at most MAX_BATCH_BYTES. A larger message is a group of its own."""
    group: list[HeldMessage] = []
    total = 0
    for held in messages:
        size = len(held.received.message.body)
        if group and total + size > MAX_BATCH_BYTES:
            yield group
            group = []
            total = 0
        group.append(held)
        total += size
    yield group


def _may_be_caused_by_message(error: BaseException | None) -> bool:
    """Return whether the backend died or ran out of memory during a statement.

    A failed connect, a full disk or a read-only server affects every message alike.
    """
    while error is not None and not isinstance(error, DBAPIError):
        error = error.__cause__
    if error is None or error.statement is None:
        return False
    return not sqlstate(error) or sqlstate(error).startswith(("08", "53200", "57P01"))


def should_log(failures: int) -> bool:
    """Return whether to log after this many consecutive failures."""
    return failures in (1, 10) or failures % 100 == 0


def compute_backoff(failures: int) -> float:
    """Return a jittered exponential backoff of at most 5 seconds."""
    return random.uniform(0, min(0.2 * 2 ** min(max(failures - 1, 0), 10), 5.0))


def describe(error: DBAPIError) -> str:
    """Return PostgreSQL's message, with the fix for a missing privilege or table."""
    why = str(error.orig).strip().splitlines()[0][:300]
    match sqlstate(error):
        case "42501":
            return f"{why}; " + with_app("`celery -A yourapp harness migrate --grants ROLE` prints the required GRANTs")
        case "42P01" | "42703" | "3F000":
            return f"{why}; " + with_app("run `celery -A yourapp harness migrate`")
    return why


def _affects_all_messages(error: Exception) -> bool:
    """Return whether PostgreSQL would reject any message.

    Only data (22), constraint (23) and size (54) errors are caused by the message.
    """
    return isinstance(error, DBAPIError) and not sqlstate(error).startswith(("22", "23", "54"))


def _build_store_error(error: Exception) -> CannotStore:
    return CannotStore(describe(error) if isinstance(error, DBAPIError) else str(error), "the database rejects writes")


def _unwritable(error: Exception) -> Failure:
    """Build the failure from the error's first line. The other lines quote the message."""
    cause = getattr(error, "orig", None) or error
    kind = type(cause).__name__
    lines = str(cause).strip().splitlines()
    text = f"PostgreSQL rejected the message: {lines[0][:500] if lines else kind}"
    return Failure(Kind.undecodable, kind, text, fingerprint=kind)


def _truncate(received: BrokerMessage) -> BrokerMessage:
    """Truncate the body, recording its full length and digest in a header."""
    plain = received.with_plain_headers()
    body = received.message.body
    headers = {
        **plain.message.headers,
        "harness_cut": {"bytes": len(body), "sha256": hashlib.sha256(body).hexdigest()},
    }
    return replace(plain, message=replace(plain.message, headers=headers, body=body[:TRUNCATED_BYTES]))


def _build_event(source: Source, arrival: Arrival, result: Received) -> JobEvent:
    if result.dead_letter_id is not None:
        failure = conflict_failure(arrival.job_id, b"", arrival.digest or b"")
        return build_event(arrival, Dead(Reason.conflict, 0, failure, result.dead_letter_id, result.job_id))
    who: dict[str, Any] = {
        "service": arrival.service,
        "consumer": arrival.consumer,
        "job_id": result.job_id,
        "task": arrival.task,
        "correlation_id": arrival.correlation_id,
        "source": source.name,
    }
    if result.is_new:
        sent_at = parse_timestamp(arrival.message.headers.get(SENT_AT))
        return MessageReceived(**who, age=None if sent_at is None else (datetime.now(UTC) - sent_at).total_seconds())
    return MessageDuplicate(**who, state="dead" if result.state is ReceiveState.conflict else str(result.state))

"""The system under test: a real database, the messages in flight and the harness's operations."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Any

import psycopg2
import tenacity
from psycopg2.extensions import connection as Connection
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.arguments.digest import json_digest
from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.brokers.publisher import past_times
from harness.canvas import step as kept
from harness.core.errors import ConflictingJob, NotReady, Permanent, Refused, RetryLater
from harness.db.database import Database
from harness.delivery.context import Context
from harness.delivery.job import Job
from harness.delivery.protocol import classify_unowned
from harness.delivery.types import Delivery, JobSpec
from harness.delivery.waits import defer_as_busy
from harness.failures.failure import Failure, Kind
from harness.failures.policy import Policy
from harness.maintenance.prune import prune
from harness.maintenance.replay import discard, replay
from harness.ops.periodic.actions import PRUNERS
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Events, Outcome, Stale
from harness.store.enqueue import Entry, insert_jobs
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.campaigns.state_machine import world
from tests.campaigns.state_machine.faults import FaultPlan, FaultyConnection, install
from tests.campaigns.state_machine.reference import Crashed, Result
from tests.campaigns.state_machine.world import LIMITS, Sent
from tests.delivery.running import deliver, record_failure
from tests.rigs.publishing import assemble_relay, row_by_row

POLICY = Policy(
    stop=tenacity.stop_after_attempt(world.TRIES),
    wait=tenacity.wait_fixed(world.WAIT),
    not_ready_wait=tenacity.wait_fixed(world.NOT_READY_WAIT),
    not_ready_deadline=world.NOT_READY_DEADLINE,
    reason="the model's",
)
RAISES: dict[str, Callable[[], BaseException]] = {
    "transient": lambda: ValueError("once more"),
    "permanent": lambda: Permanent("never"),
    "not_ready": lambda: NotReady("not yet"),
    "retry_later": lambda: RetryLater(world.LATER),
}
SHIFT = """
UPDATE core.processed_jobs SET processed_at = processed_at - %(by)s WHERE starts_with(consumer, %(service)s || '/');
UPDATE core.inbox SET available_at = available_at - %(by)s, leased_until = leased_until - %(by)s,
    created_at = created_at - %(by)s WHERE service = %(service)s;
UPDATE core.dead_letters SET created_at = created_at - %(by)s, updated_at = updated_at - %(by)s,
    resolved_at = resolved_at - %(by)s WHERE service = %(service)s
"""
#: SQL for the stored payload, and for the number of failures. A repeated failure is one entry with a count.
CONTENT = "(convert_from(body, 'UTF8')::json -> 1 ->> 'n')::int"
FAILURES = "(SELECT coalesce(sum(coalesce((f ->> 'times')::int, 1)), 0) FROM jsonb_array_elements(failures) f)"
VIEW = """
PREPARE view (text) AS SELECT json_build_array(
    (SELECT json_agg(json_build_array(job_id, consumer, state, extract(epoch FROM now() - processed_at),
        encode(digest, 'hex')))
     FROM core.processed_jobs WHERE starts_with(consumer, $1 || '/')),
    (SELECT json_agg(json_build_array(job_id, consumer, extract(epoch FROM available_at - now()),
        extract(epoch FROM now() - created_at), generation, attempts, deliveries, dispatches,
        {FAILURES}, letter_id, extract(epoch FROM leased_until - now()), {CONTENT}))
     FROM core.inbox WHERE service = $1),
    (SELECT json_agg(json_build_array(d.id, job_id, consumer, reason, attempts, deliveries,
        {FAILURES}, status, replays, extract(epoch FROM now() - resolved_at),
        jsonb_path_query_array(lineage, '$[*].event'), {CONTENT}
        ) ORDER BY d.id)
     FROM core.dead_letters d WHERE service = $1),
    (SELECT json_agg(json_build_array(letter_id, action) ORDER BY id) FROM core.audit_log WHERE service = $1),
    (SELECT json_agg(json_build_array(job_id, content)) FROM effects WHERE starts_with(job_id, $1 || '-'))
)
""".replace("{FAILURES}", FAILURES).replace("{CONTENT}", CONTENT)


@contextmanager
def connected(url: str) -> Iterator[tuple[Database, Connection]]:
    """Create the effects table, and yield a fault-injecting database and a plain connection for inspection."""
    database, observer = Database(url, pool_size=4), psycopg2.connect(url)
    install(database.engine)
    observer.autocommit = True
    with observer.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS effects (job_id text, content int)")
        cursor.execute(VIEW)
    try:
        yield database, observer
    finally:
        database.dispose()
        observer.close()


def handler(n: int) -> None:
    """Provide the job's signature."""


def strict(n: str) -> None:
    """Provide a signature that no message satisfies."""


class System:
    """One service on a database. Time is simulated by backdating its rows.

    All examples share `database` and `observer` from `connected`, because a new engine would recompile every statement.
    """

    numbers = count(1)

    def __init__(self, database: Database, observer: Connection) -> None:
        self.service = f"m{next(self.numbers)}"
        self.database, self.observer = database, observer
        self.store = Store.of("core")
        self.now = 0.0
        signature = Signature.of(handler, {})
        self.specs = {
            task: JobSpec(self.service, task, f"{self.service}/{own}", signature, POLICY)
            for task, own in (("pay", "pay"), ("mail", "letters"))
        }
        self.strict = Signature.of(strict, {})

    def own(self, task: str) -> str:
        return self.specs[task].consumer

    # Messages

    def _time(self, at: float | None) -> datetime | None:
        return None if at is None else datetime.now(UTC) + timedelta(seconds=at - self.now)

    def _arrival(self, sent: Sent) -> Arrival:
        headers = {"id": sent.job_id, "task": sent.task}
        body = json.dumps([[], {"n": sent.content}, {}]).encode()
        message = Message(body, "application/json", "utf-8", headers, {"message": [*sent[6:]]}, "q")
        content = world.digest_of(sent.content)
        return Arrival(self.service, sent.consumer, sent.task, sent.job_id, message, digest=content)

    def _copy(self, sent: Sent, revoked: bool = False) -> Delivery:
        return Delivery(
            self._arrival(sent),
            sent.generation,
            sent.dispatches,
            sent.redelivered,
            self._time(sent.eta),
            self._time(sent.expires),
            self._time(sent.sent_at),
            "revoked" if revoked else None,
            "w",
            sent.has_callbacks,
        )

    # Operations

    def deliver(
        self, sent: Sent, doing: str, revoked: bool = False, inside: Callable[[], None] | None = None
    ) -> Result:
        spec = self.specs[sent.task]

        def call(args: Any, kwargs: Any, session: Session, job: Job) -> Any:
            session.execute(text("INSERT INTO effects VALUES (:id, :content)"), {"id": job.id, "content": kwargs["n"]})
            if inside is not None:
                inside()
            if doing in RAISES:
                raise RAISES[doing]()
            return 7

        if doing == "invalid":
            spec = replace(spec, signature=self.strict)
        copy = self._copy(sent, revoked)
        keep = kept.encode_result if sent.has_callbacks else None
        return to_result(
            deliver(
                self.database,
                self.store,
                copy,
                spec,
                [],
                {"n": sent.content},
                call,
                world.get_limits(spec.consumer),
                keep=keep,
                interrupts=lambda error: isinstance(error, Crashed),
            )
        )

    def record(self, sent: Sent, kind: str) -> Result:
        failure, limits = Failure(Kind(kind), kind, "as the parent says"), world.get_limits(sent.consumer)
        return to_result(record_failure(self.database, self.store, self._copy(sent), failure, POLICY, limits))

    def defer_busy(self, sent: Sent) -> Result:
        return to_result(defer_as_busy(Context(self.database, self.store, self._copy(sent), LIMITS)))

    def callbacks_sent(self, sent: Sent) -> Result:
        return to_result(
            classify_unowned(Context(self.database, self.store, self._copy(sent._replace(has_callbacks=False)), LIMITS))
        )

    def enqueue(self, sent: Sent, delay: float, commits: bool) -> Result:
        entry = Entry(self._arrival(sent), delay)

        def same(one: Entry, known: bytes) -> bool:
            return self.store.forms.is_same(one.arrival.task, one.arrival.message, known)

        steps = insert_jobs(self.store.enqueueing, self.service, [entry], read, same)
        with self.database.engine.connect() as connection:
            rows: Sequence[Any] | None = None
            try:
                while True:
                    statement = steps.send(rows)
                    rows = connection.execute(statement.sql, statement.values).all()
            except StopIteration as end:
                if commits:
                    connection.commit()
                return (str(end.value[0].state),)
            except ConflictingJob:
                return ("refused", "ConflictingJob")

    def relay(self, publish: Callable[[InboxRow], None]) -> int:
        relay = assemble_relay(
            self.database,
            self.store,
            self.service,
            row_by_row(publish),
            Events(),
            lease=world.LEASE,
            longest_lease=world.LONGEST_LEASE,
        )
        return relay.step()

    def sent_by_relay(self, row: InboxRow) -> Sent:
        """Build the message that the relay publishes for a row, dropping the times that no longer apply."""
        eta, expires, sent_at, has_callbacks, content = row.message.properties["message"]
        past = past_times(row)
        return Sent(
            row.job_id,
            row.task,
            row.consumer,
            row.generation,
            row.dispatches,
            False,
            None if "eta" in past else eta,
            None if "expires" in past else expires,
            sent_at,
            has_callbacks,
            content,
        )

    def replay(self, letter_id: int, discards: bool) -> Result:
        try:
            if discards:
                done = discard(
                    self.database, self.store, self.service, letter_id, "op", Events(), "no need", wait_ms=30
                )
            else:
                done = replay(
                    self.database,
                    self.store,
                    self.service,
                    letter_id,
                    "op",
                    Events(),
                    "checked",
                    wait_ms=30,
                    no_effect=True,
                )
        except Refused as refused:
            return ("refused", type(refused).__name__)
        return (str(done),)

    def prune(self) -> Result:
        counts = prune(self.database, self.store, self.service, world.FENCE_TTL, world.LETTER_TTL, Events(), PRUNERS)
        assert counts["failed"] == 0
        return (counts["fences"], counts["dead_letters"])

    def advance_clock(self, seconds: float) -> None:
        """Advance the clock by ageing all rows."""
        self.now += seconds
        with self.observer.cursor() as cursor:
            cursor.execute(SHIFT, {"by": timedelta(seconds=seconds), "service": self.service})

    def view(self) -> list[list[Any]]:
        """Return the committed fences, inbox rows, dead letters, audit rows and effects."""
        with self.observer.cursor() as cursor:
            cursor.execute("EXECUTE view (%s)", [self.service])
            found = cursor.fetchone()
        assert found is not None
        return [part or [] for part in found[0]]

    @contextmanager
    def injecting(self, plan: FaultPlan | None) -> Iterator[None]:
        """Inject `plan` into the operation in the block."""
        FaultyConnection.plan = plan
        try:
            yield
        finally:
            FaultyConnection.plan = None


def read(message: Message) -> bytes:
    """Return the digest of a stored message's arguments."""
    found = json_digest(message)
    assert found is not None
    return found


def to_result(outcome: Outcome) -> Result:
    """Convert an outcome to the model's representation."""
    match outcome:
        case Completed(_, attempt):
            return ("completed", attempt)
        case Duplicate():
            return ("duplicate",)
        case Stale(conflict=True):
            return ("conflict again",)
        case Stale(dead):
            return ("stale", dead)
        case Deferred(attempt, _, _, spends_attempt):
            return ("deferred", attempt, spends_attempt)
        case Dead(reason, attempts):
            return ("dead", str(reason), attempts)
    raise AssertionError(outcome)

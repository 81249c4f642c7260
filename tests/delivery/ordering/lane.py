"""Step through the relay and executor on a real database, without a broker."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import tenacity
from sqlalchemy import text
from sqlalchemy.engine import Connection

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.db.database import Database
from harness.delivery.job import Job
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.failure import Failure, Kind
from harness.failures.policy import Policy
from harness.maintenance.replay import discard, replay
from harness.outcomes.outcome import Events, Outcome
from harness.relay.loop import Relay
from harness.store.enqueue import Entry
from harness.store.fence import Key
from harness.store.inbox import Arrival, Caps, InboxRow
from harness.store.store import Store
from tests.delivery.running import deliver, record_failure
from tests.rigs.publishing import assemble_relay, row_by_row

SERVICE = "s"
LIMITS = Timeouts(fence_wait=0.3, outage_hold=3.0, busy_delay=0.0)
POLICY = Policy(stop=tenacity.stop_after_attempt(2), wait=tenacity.wait_fixed(0), reason="tests")
GOES_ON = JobSpec(SERVICE, "t", "s/t", Signature.of(lambda: None, {}), POLICY, permanent=(KeyError,))
BLOCKS = replace(GOES_ON, on_dead="block")


class Lane:
    """`sent` holds published messages by job ID. Each `relay()` call returns the newly sent IDs."""

    def __init__(self, url: str) -> None:
        self.database, self.store = Database(url, pool_size=8), Store.of("core")
        self.ran: list[str] = []
        self.sent: dict[str, InboxRow] = {}

    def put_on(self, connection: Connection, *names: str, key: str | None = "k", **more: Any) -> None:
        """Enqueue jobs in the transaction of `connection`."""
        entries = [self.entry(name, key, **more) for name in names]
        statement = self.store.enqueueing.insert(SERVICE, entries)
        assert len(connection.execute(statement.sql, statement.values).all()) == len(names)

    def entry(self, name: str, key: str | None = "k", **more: Any) -> Entry:
        return Entry(self.arrival(name, key, **more))

    @staticmethod
    def arrival(name: str, key: str | None = "k", task: str = "t", **more: Any) -> Arrival:
        message = Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q")
        return Arrival(SERVICE, f"s/{task}", task, name, message, ordering_key=key, **more)

    def put(self, *names: str, key: str | None = "k", **more: Any) -> None:
        with self.database.engine.begin() as connection:
            self.put_on(connection, *names, key=key, **more)

    @contextmanager
    def transaction(self) -> Any:
        """Open a producer's transaction, which is rolled back unless the test commits it."""
        with self.database.engine.connect() as connection:
            yield connection

    def make_relay(self, **more: Any) -> Relay:
        def publish(row: InboxRow) -> None:
            self.sent[row.job_id] = row
            self._new.append(row.job_id)

        self._new: list[str] = []
        return assemble_relay(self.database, self.store, SERVICE, row_by_row(publish), Events(), **more)

    def relay(self, lease: float = 300.0, batch: int = 100, caps: Caps | None = None) -> list[str]:
        """Run one relay batch and return the IDs that it published."""
        relay = self.make_relay(lease=lease, batch=batch, caps=lambda: caps or Caps())
        relay.step()
        return list(self._new)

    def copy(self, name: str) -> Delivery:
        """Return the relay's latest delivery of a job."""
        row = self.sent[name]
        arrival = self.arrival(name, row.ordering_key, row.task)
        return Delivery(
            replace(arrival, consumer=row.consumer),
            generation=row.generation,
            dispatches=row.dispatches,
            ordered=row.ordering_key if row.position else None,
            capped=row.capped,
        )

    def copy_of_producer(self, name: str) -> Delivery:
        """Build a delivery of the same job that bypasses the inbox."""
        return Delivery(self.arrival(name))

    def run(
        self, name: str | Delivery, then: Callable[[], Any] | None = None, spec: JobSpec = GOES_ON, fail: Any = None
    ) -> Outcome:
        """Run the given delivery, or the job's latest one. `then` is called inside the handler."""
        copy = self.copy(name) if isinstance(name, str) else name

        def call(args: Any, kwargs: Any, session: Any, job: Job) -> None:
            self.ran.append(job.id)
            if then is not None:
                then()
            if fail is not None:
                raise fail

        return deliver(self.database, self.store, copy, spec, [], {}, call, LIMITS)

    def crash(self, name: str, spec: JobSpec = GOES_ON) -> Outcome:
        failure = Failure(Kind.crashed, "WorkerLost", "killed")
        blocks = spec.on_dead == "block"
        return record_failure(self.database, self.store, self.copy(name), failure, POLICY, LIMITS, blocks=blocks)

    def replay(self, letter_id: int) -> None:
        replay(self.database, self.store, SERVICE, letter_id, "op", Events(), "checked", no_effect=True)

    def discard(self, letter_id: int) -> None:
        discard(self.database, self.store, SERVICE, letter_id, "op", Events(), "no need")

    def row(self, name: str, task: str = "t") -> InboxRow | None:
        with self.database.begin() as session:
            return self.store.inbox.find(session, Key(name, f"s/{task}"))

    def error(self, name: str) -> str | None:
        """Return the error that the relay recorded on an unsent row."""
        return self.one("SELECT relay_error FROM core.inbox WHERE job_id = :id", id=name)

    def all(self, sql: str, **values: Any) -> list[Any]:
        with self.database.begin() as session:
            result = session.execute(text(sql), values)
            return list(result) if result.returns_rows else []

    def one(self, sql: str, **values: Any) -> Any:
        rows = self.all(sql, **values)
        return rows[0][0] if rows else None

    def repair_order(self) -> int:
        return self.make_relay().dispatcher.repair_order()

    def close(self) -> None:
        self.database.dispose()

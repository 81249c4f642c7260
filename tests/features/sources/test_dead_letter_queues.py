"""Messages that RabbitMQ dead-letters are stored under, and replayed to, their original job or source."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue
from sqlalchemy.orm import Session

from harness import DeadLetterQueue, Harness, UsageError
from harness.features.sources.intake import Intake
from harness.maintenance.replay import replay_many
from harness.store.store import Store
from tests.features.sources.intake import drain
from tests.rigs.workers import State

ARGUMENTS = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "given_up"}


class Given:
    """Queues whose messages expire immediately, and a receiver for their dead-letter queue."""

    def __init__(self, broker: str, database: str) -> None:
        self.state = State(database)
        self.app = Celery("s", broker=broker, set_as_current=False)
        self.harness = Harness(self.app, service="s", database_url=database)

        @self.harness.job(name="pay", shared=False)
        def pay(session: Session, points: int) -> None: ...

        @self.app.task(name="plain", shared=False)
        def plain() -> None: ...

        self.harness.source("orders", job=pay, queue="orders")
        source = self.harness.source("given-up", DeadLetterQueue("given_up"), job=pay)
        assert source.origin is not None
        self.connection = Connection(broker)
        channel = self.connection.default_channel
        Queue("given_up", channel=channel, durable=True).declare()
        for name in ("jobs", "orders", "unknown"):
            made = Queue(name, Exchange(""), routing_key=name, durable=True, queue_arguments=ARGUMENTS, channel=channel)
            made.declare()
        subscription = source.origin.subscribe(self.harness, source)
        assert subscription is not None
        self.intake = Intake(self.harness, subscription, "test", 100)
        subscription.open()

    def expires(self, queue: str, body: Any, **more: Any) -> None:
        """Send a message and let it expire."""
        with self.connection.Producer() as producer:
            producer.publish(json.dumps(body).encode(), routing_key=queue, expiration=0.001, **more)

    def job(self, job_id: str, task: str = "pay", **headers: Any) -> None:
        body = [[], {"points": 5}, {}]
        headers = {"task": task, "id": job_id, **headers}
        self.expires("jobs", body, headers=headers, content_type="application/json", content_encoding="utf-8")

    def drained(self, count: int) -> None:
        drain(self.intake, count)

    def left(self) -> int:
        return int(self.connection.default_channel.queue_declare("given_up", passive=True).message_count)

    def close(self) -> None:
        self.intake.subscription.close()
        self.connection.release()
        self.harness.close()
        self.state.close()


@pytest.fixture
def given(rabbitmq_url: str, database: str) -> Iterator[Given]:
    made = Given(rabbitmq_url, database)
    yield made
    made.close()


def test_dead_letters_belong_to_their_original_job_or_source(given: Given) -> None:
    state = given.state
    state.sql("INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('was-done', 's/pay', 'done')")
    for job_id in ("a", "a", "was-done"):
        given.job(job_id)
    given.job("p", "plain")
    given.expires("orders", {"points": 1}, message_id="m1")
    given.expires("unknown", {"points": 2}, message_id="m2")
    given.drained(6)
    letters = {letter.job_id: letter for letter in state.letters()}
    assert {name: (letter.consumer, letter.queue, letter.reason) for name, letter in letters.items()} == {
        "a": ("s/pay", "jobs", "broker"),
        "p": ("s/outside:plain", "jobs", "broker"),
        "m1": ("s/receive:orders", "orders", "broker"),
        "m2": ("s/receive:given-up", "s.receive.given-up", "broker"),
    }
    assert "jobs: expired, 1 times" in letters["a"].error_message
    assert json.loads(bytes(letters["a"].body))[1] == {"points": 5}
    assert b"x-death" not in bytes(letters["a"].headers)
    assert (given.left(), len(state.letters()), state.sql("SELECT 1 FROM core.inbox")) == (0, 4, [])
    chosen = [letters["a"].id, letters["m1"].id]
    done = replay_many(given.harness.database, Store.of("core"), "s", chosen, "op", given.harness.events)
    assert done["replayed"] == 2
    rows = state.sql("SELECT job_id, consumer, queue FROM core.inbox ORDER BY job_id")
    assert [tuple(row) for row in rows] == [("a", "s/pay", "jobs"), ("m1", "s/receive:orders", "orders")]


def test_already_ingested_message_creates_no_dead_letter(given: Given) -> None:
    """Its acknowledgement was lost. The same ID with different arguments still becomes a dead letter."""
    for job_id in ("done", "other"):
        given.expires("orders", {"points": 1}, message_id=job_id)
    with Session(given.harness.database.engine) as session, session.begin():
        given.harness.enqueue(session, given.app.tasks["pay"], points=1, job_id="done")
        given.harness.enqueue(session, given.app.tasks["pay"], points=2, job_id="other")
    given.drained(2)
    assert [letter.job_id for letter in given.state.letters()] == ["other"]
    assert given.left() == 0


def test_dead_lettered_relay_message_removes_its_inbox_row(given: Given) -> None:
    """Otherwise the relay would keep resending a job that exceeds the queue's delivery limit."""
    with Session(given.harness.database.engine) as session, session.begin():
        given.harness.enqueue(session, given.app.tasks["pay"], points=5, job_id="r")
    [row] = given.state.sql("UPDATE core.inbox SET dispatches = 1 RETURNING generation, consumer")
    marks = {"harness_generation": str(row.generation), "harness_consumer": row.consumer, "harness_dispatch": "1"}
    given.job("r", **marks)
    given.drained(1)
    assert (given.state.letter("r").reason, given.state.inbox("r")) == ("broker", None)


def test_two_sources_cannot_share_a_queue(given: Given) -> None:
    for queue in ("given_up", "orders"):
        with pytest.raises(UsageError, match="is already read by"):
            given.harness.source("again", DeadLetterQueue(queue), job=given.app.tasks["pay"])

"""Pub/Sub dead-letter topics and Redis dead-letter streams produce one dead letter per message."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from celery import Celery
from redis import Redis
from sqlalchemy.orm import Session

from harness import DeadLetterQueue, Fields, Harness, PubSub, RedisStream, UsageError
from harness.features.sources.subscription import Origin
from harness.maintenance.replay import replay_many
from harness.store.store import Store
from tests.features.sources.intake import drain, receiver
from tests.rigs.workers import State

ORDERS = "projects/test/subscriptions/orders"


@contextmanager
def service(database: str, *origins: Origin) -> Iterator[tuple[Harness, list[Any], State]]:
    """Create an app with one source per origin, named `source0`, `source1` and so on."""
    harness = Harness(Celery("s", broker="memory://", set_as_current=False), service="s", database_url=database)

    @harness.job(name="pay", shared=False)
    def pay(session: Session, points: int) -> None: ...

    read = Fields(id="body.id", arguments={"points": "body.points"})
    sources = [harness.source(f"source{n}", origin, job=pay, read=read) for n, origin in enumerate(origins)]
    state = State(database)
    yield harness, sources, state
    harness.close()
    state.close()


def pay(harness: Harness, job_id: str, points: int) -> None:
    with Session(harness.database.engine) as session, session.begin():
        harness.enqueue(session, harness.app.tasks["pay"], points=points, job_id=job_id)


def test_dead_letter_topic_is_drained(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.campaigns.sources.fake_pubsub import SUBSCRIPTION, FakePubSub

    server = FakePubSub()
    monkeypatch.setenv("PUBSUB_EMULATOR_HOST", server.address)
    with service(database, PubSub(ORDERS), DeadLetterQueue(PubSub(SUBSCRIPTION))) as (harness, sources, state):
        known, given_up = b'{"id": "known", "points": 1}', b'{"points": 2,  "id": "a"}'
        pay(harness, "known", 1)
        added = {
            "CloudPubSubDeadLetterSourceDeliveryCount": "5",
            "CloudPubSubDeadLetterSourceSubscription": "orders",
            "CloudPubSubDeadLetterSourceSubscriptionProject": "test",
            "CloudPubSubDeadLetterSourceTopicPublishTime": "2026-05-04T03:12:40Z",
        }
        # Pub/Sub may dead-letter a message twice, with a new ID each time.
        server.publish([known, given_up, given_up, b"<garbage/>"], own="kept", task="theirs", **added)
        server.publish([b'{"id": "b"}'])
        intake = receiver(harness, sources[1])
        drain(intake, 5)
        intake.subscription.close()
        assert server.left() == 0
        letters = {letter.job_id: letter for letter in state.letters()}
        assert len(letters) == 3
        a = letters["a"]
        assert (a.consumer, a.reason, a.queue, bytes(a.body)) == (
            "s/receive:source0",
            "broker",
            "s.receive.source0",
            given_up,
        )
        assert json.loads(bytes(a.headers)) == {"own": "kept", "task": "theirs"}
        assert f"{ORDERS}: delivered 5 times, published 2026-05-04T03:12:40Z" in a.error_message
        assert letters["b"].consumer == "s/receive:source1", "its original source is unknown"
        assert [bytes(one.body) for one in letters.values() if one.job_id not in "ab"] == [b"<garbage/>"]
    server.close()


def test_dead_letter_stream_is_drained(database: str, redis_url: str) -> None:
    """This service's own copies already have dead letters. Other entries get one."""
    client = Redis.from_url(redis_url)
    client.delete("orders", "dead")
    orders = RedisStream(url=redis_url, stream="orders", group="g", body="body", dead_letter_stream="dead")
    given_up = DeadLetterQueue(RedisStream(url=redis_url, stream="dead", group="g", body="body"))
    with service(database, orders, given_up) as (harness, sources, state):
        client.xadd("orders", {"body": b"<garbage/>", "by": "me"})
        drain(receiver(harness, sources[0]), 1)
        [own] = state.letters()
        assert (own.reason, client.xlen("dead")) == ("undecodable", 1)
        about = {"harness_stream": "orders", "harness_group": "g", "harness_deliveries": 7, "harness_error": "away"}
        pay(harness, "known", 1)
        for number, body in enumerate(('{"id": "known", "points": 1}', '{"id": "a", "points": 2}') * 2):
            client.xadd("dead", {**about, "harness_id": f"{number % 2 + 1}-0", "body": body, "by": "other"})
        client.xadd("dead", {"body": '{"id": "b"}'})
        backlog = given_up.backlog(harness)
        assert backlog is not None
        assert (backlog.messages, 0 < (backlog.age or 0) < 60) == (6, True)
        drain(receiver(harness, sources[1]), 6)
        backlog = given_up.backlog(harness)
        assert backlog is not None
        assert (backlog.messages, backlog.age) == (0, 0.0)
        first, a, b = sorted(state.letters(), key=lambda letter: letter.id)
        assert first.id == own.id
        assert (a.job_id, a.consumer, a.reason) == ("a", "s/receive:source0", "broker")
        assert bytes(a.body) == b'{"id": "a", "points": 2}'
        assert json.loads(bytes(a.headers)) == {"by": "other"}
        assert "deliveries: 7; error: away" in a.error_message
        assert (b.consumer, b.reason) == ("s/receive:source1", "broker")
        done = replay_many(harness.database, Store.of("core"), "s", [a.id], "op", harness.events)
        assert done["replayed"] == 1
        [row] = state.sql("SELECT queue FROM core.inbox WHERE job_id = 'a'")
        assert row.queue == "s.receive.source0", "nothing is sent to the stream"
    client.close()


def test_invalid_dead_letter_queue_is_rejected() -> None:
    stream = RedisStream(url="redis://", stream="dead", group="g", dead_letter_stream="more")
    wrong: list[Any] = [7, "", None]
    for holder in wrong:
        with pytest.raises(UsageError, match="the name of a queue"):
            DeadLetterQueue(holder)
    with pytest.raises(UsageError, match="cannot have its own"):
        DeadLetterQueue(stream)
    with pytest.raises(UsageError, match="has its own address"):
        DeadLetterQueue(PubSub(ORDERS), url="amqp://")
    assert "secret" not in repr(DeadLetterQueue("dead", url="amqp://me:secret@host//"))

"""Publishing batches to real brokers, with confirmed, rejected and unknown results."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Queue

from harness.brokers.publisher import Publisher
from harness.relay.dispatcher import PublishResult
from tests.brokers.rows import QUEUE, ids, row
from tests.rigs.proxy import Proxy


def publisher_of(url: str) -> Publisher:
    app = Celery("publisher", broker=url, set_as_current=False)
    return Publisher(app)


@pytest.fixture
def publisher(broker_url: str) -> Iterator[Publisher]:
    made = publisher_of(broker_url)
    yield made
    made.close()


@pytest.fixture
def queue(broker_url: str) -> Iterator[Any]:
    with Connection(broker_url) as connection:
        made = Queue(QUEUE, routing_key=QUEUE, durable=True)(connection.default_channel)
        made.declare()
        yield made


def test_batch_is_published_in_order(publisher: Publisher, queue: Any) -> None:
    rows = [row(number) for number in range(300)]
    for _ in range(2):
        sent = publisher(rows)
        assert sent == PublishResult(confirmed=set(range(300)))
        assert ids(queue) == [one.job_id for one in rows]


def test_unencodable_rows_do_not_block_batch(publisher: Publisher, queue: Any, broker_url: str) -> None:
    rows = [row(0), row(1, bad=object()), row(2), row(3, bad={"deep": object()}), row(4)]
    sent = publisher(rows)
    assert sent.error is None
    assert sent.confirmed == {0, 2, 4}
    assert {number: "cannot encode" in str(error) for number, error in sent.refused.items()} == {1: True, 3: True}
    assert ids(queue) == ["job-0", "job-2", "job-4"]


def test_unavailable_broker_confirms_nothing(publisher: Publisher) -> None:
    nowhere = publisher_of("amqp://guest:guest@127.0.0.1:1//")
    sent = nowhere([row(1), row(2)])
    assert sent.error is not None
    assert (sent.confirmed, sent.refused) == (set(), {})


def test_missing_or_full_queue_rejects_only_its_rows(rabbitmq_url: str) -> None:
    publisher = publisher_of(rabbitmq_url)
    with Connection(rabbitmq_url) as connection:
        full = {"x-max-length": 2, "x-overflow": "reject-publish"}
        for name, arguments in ((QUEUE, {}), ("full", full)):
            Queue(name, routing_key=name, queue_arguments=arguments)(connection.default_channel).declare()
        rows = [row(number, ("missing", "full", QUEUE)[number % 3]) for number in range(12)]
        sent = publisher(rows)
        assert sent.error is None
        assert sent.confirmed == {1, 4, 2, 5, 8, 11}
        assert {number for number, error in sent.refused.items() if "no queue 'missing'" in str(error)} == {0, 3, 6, 9}
        assert all("Start a worker with -Q missing, or correct" in str(sent.refused[n]) for n in (0, 3, 6, 9))
        assert {number for number, error in sent.refused.items() if "rejects new" in str(error)} == {7, 10}
        assert publisher(rows[2::3]).confirmed == {2, 5, 8, 11}, "the connection remains usable"
    publisher.close()


def test_publisher_reconnects_after_broken_connection(rabbitmq_url: str) -> None:
    """Unconfirmed rows have an unknown result and do not count as rejected."""
    proxy = Proxy(rabbitmq_url)
    publisher = publisher_of(proxy.url)
    with Connection(rabbitmq_url) as connection:
        Queue(QUEUE, routing_key=QUEUE)(connection.default_channel).declare()
    assert publisher([row(0)]).confirmed == {0}
    proxy.cut_all()
    sent = publisher([row(number) for number in range(1, 50)])
    assert sent.error is not None
    assert sent.refused == {}
    assert publisher([row(50)]).confirmed == {50}
    publisher.close()
    proxy.close()

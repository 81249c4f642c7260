"""RabbitMQ quorum queues work as sources, and streams are rejected."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kombu import Connection, Queue

from harness.core.errors import UsageError
from tests.features.sources.running import Receiver, message
from tests.rigs.raw_messages import RawBroker
from tests.rigs.workers import State, until


@pytest.fixture
def receiving(rabbitmq_url: str, database: str, tmp_path: Path) -> Iterator[Callable[..., Receiver]]:
    """Provide a function that starts a receiver for the given sources."""
    started: list[Receiver] = []

    def start(*sources: str) -> Receiver:
        receiver = Receiver(rabbitmq_url, database, tmp_path / f"{len(started)}.log", *sources)
        receiver.environment["TEST_ODD_QUEUES"] = "1"
        started.append(receiver)
        receiver.launch()
        return receiver

    yield start
    for receiver in started:
        receiver.kill()


def make(url: str, name: str, kind: str) -> None:
    with Connection(url) as connection:
        Queue(name, channel=connection.channel(), durable=True, queue_arguments={"x-queue-type": kind}).queue_declare()


def send(url: str, queue: str, names: list[str], pause: float = 0.0) -> None:
    with Connection(url) as connection, connection.Producer() as producer:
        for name in names:
            time.sleep(pause)
            raw = message(name)
            producer.publish(raw.body, routing_key=queue, content_type=raw.content_type, message_id=name)


def test_quorum_queue_is_ingested_once(
    receiving: Callable[..., Receiver], rabbitmq_url: str, database: str, tmp_path: Path
) -> None:
    """This holds even if the receiver is killed while it holds messages."""
    state = State(database)
    make(rabbitmq_url, "quorum", "quorum")
    names = [f"q{number:03}" for number in range(200)]
    send(rabbitmq_url, "quorum", names)
    first = receiving("quorum")
    until(lambda: first.count_logged("received job_id=q") > 20, 60)
    first.kill()
    second = receiving("quorum")
    until(lambda: len(_ids(state)) >= len(names), 60)
    assert _ids(state) == names
    raw_broker = RawBroker(rabbitmq_url, "quorum")
    raw_broker.empty(60)
    raw_broker.close()
    assert "ERROR" not in second.text()
    state.close()


@pytest.mark.parametrize("source", ["stream", "given_stream"])
def test_stream_is_rejected(receiving: Callable[..., Receiver], rabbitmq_url: str, database: str, source: str) -> None:
    """Its messages are neither stored nor acknowledged, and the other sources continue."""
    state = State(database)
    make(rabbitmq_url, source, "stream")
    receiver = receiving(source, "orders")
    until(lambda: receiver.count_logged("receive: ready"), 60)
    # Each message arrives while the receiver is still querying the broker about the previous one.
    send(rabbitmq_url, source, [f"s{number}" for number in range(100)], pause=0.001)
    expected_text = f"source {source} cannot consume from queue {source}: a RabbitMQ stream does not track"
    until(lambda: receiver.count_logged(expected_text), 60)
    assert receiver.count_logged("Use another queue") == 1
    send(rabbitmq_url, "orders", ["o1"])
    until(lambda: _ids(state) == ["o1"], 60)
    assert receiver.alive
    assert "Traceback" not in receiver.text()
    state.close()


def test_receiver_ignores_stream_header_on_classic_queue(
    receiving: Callable[..., Receiver], rabbitmq_url: str, database: str
) -> None:
    state, raw_broker = State(database), RawBroker(rabbitmq_url, "orders")
    receiver = receiving("orders")
    until(lambda: receiver.count_logged("receive: ready"), 60)
    names = [f"o{number:02}" for number in range(50)]
    for name in names:
        raw = message(name)
        raw.headers["x-stream-offset"] = 7
        raw_broker.send(raw)
    until(lambda: _ids(state) == names, 60)
    raw_broker.empty()
    raw_broker.close()
    state.close()


def test_stream_is_rejected_where_it_is_declared() -> None:
    from celery import Celery

    from harness import Harness

    app = Celery("streams", broker="memory://", set_as_current=False)
    here = Harness(app, service="s", database_url="postgresql://")

    @here.job(name="taken", shared=False)
    def taken(item: str) -> None: ...

    stream: dict[str, Any] = {"x-queue-type": "stream"}
    with pytest.raises(UsageError, match="a RabbitMQ stream does not track"):
        here.source("one", job=taken, queue="one", queue_arguments=stream)
    with pytest.raises(UsageError, match="Bind a quorum or classic queue"):
        here.source("two", job=taken, queue=Queue("two", queue_arguments=stream))
    here.close()


def _ids(state: State) -> list[str]:
    return [row.job_id for row in state.sql("SELECT job_id FROM core.inbox ORDER BY job_id")]

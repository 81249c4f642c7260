"""Failover to a second broker URL, for which kombu derives the transport class again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import kombu
import pytest
from kombu import Consumer, Queue

from harness.brokers import rabbitmq, redis
from harness.brokers.connection import ConsumerConnection
from tests.brokers.fetching import calls, notes
from tests.conftest import BROKERS
from tests.rigs.proxy import Proxy
from tests.rigs.queues import messages
from tests.rigs.raw_messages import Raw, RawBroker, body
from tests.rigs.servers import Servers
from tests.rigs.workers import ForkedWorker, State, client, until


@dataclass
class BrokerPair:
    """Two broker URLs. `end` kills the first, and `server` is the second if it is Redis."""

    first: str
    second: str
    end: Callable[[], None]
    server: Any = None

    @property
    def url(self) -> str:
        return f"{self.first};{self.second}"


@pytest.fixture(params=BROKERS)
def two(request: pytest.FixtureRequest, servers: Servers) -> Iterator[BrokerPair]:
    if request.param == "redis":
        first, second = servers.own_redis(), servers.own_redis()
        yield BrokerPair(first.url, second.url, first.kill, second)
        servers.discard(first)
        servers.discard(second)
        return
    # A second RabbitMQ takes half a minute to start, so kill a proxy to the same server instead.
    url = servers.rabbitmq_url()
    proxy = Proxy(url)
    yield BrokerPair(proxy.url, url, lambda: (proxy.cut_all(), proxy.close())[1])
    proxy.close()
    servers.close_rabbitmq_url(url)


def test_connection_keeps_transport_after_failover(two: BrokerPair) -> None:
    with ConsumerConnection(two.url) as connection:
        queue = Queue("jobs", routing_key="jobs")
        before = type(connection.ensure_connection().default_channel)
        Consumer(connection.default_channel, [queue], on_message=print).consume()
        two.end()
        with pytest.raises(connection.connection_errors):
            connection.drain_events(timeout=30)
        connection.collect()
        connection.ensure_connection(max_retries=3, interval_start=0.1)
        channel: Any = connection.default_channel
        assert type(channel) is before
        assert isinstance(channel, redis.RedisChannel if two.server else rabbitmq.AmqpChannel)
        found: list[Any] = []
        Consumer(channel, [queue], on_message=found.append).consume()
        with kombu.Connection(two.second) as other:
            other.Producer().publish({"n": 1}, routing_key="jobs")
        connection.drain_events(timeout=30)
        assert found[0].raw_body == b'{"n": 1}'
        if two.server:
            assert len(notes(two.server)) == 1
            assert calls(two.server, "brpop") == 0
        found[0].ack()


def test_worker_keeps_atomic_fetch_and_late_ack_after_failover(two: BrokerPair, database: str, tmp_path: Path) -> None:
    state = State(database)
    worker = ForkedWorker(two.url, database, tmp_path / "worker.log", concurrency=1, harness_relay="off")
    first, second = client(two.first), client(two.second)
    before, after, held = uuid4().hex, uuid4().hex, uuid4().hex
    try:
        worker.start()
        first.send_task("credit", task_id=before)
        until(lambda: state.settled(before), 60)
        two.end()
        second.send_task("credit", task_id=after)
        until(lambda: state.settled(after), 60, f"done over the second, see {worker.log}")
        until(lambda: messages(two.second) == 0, 30, "acknowledged")
        if two.server:
            assert calls(two.server, "brpop") == 0, "fell back to kombu's fetch"
        else:
            _send_unreadable_properties(two.second)
            until(lambda: state.letters(), 30, "the unreadable message is dead-lettered")
        second.send_task("credit", kwargs={"pause": 60}, task_id=held)
        until(state.running, 60)
        worker.kill()
        until(lambda: messages(two.second) == 1, 30, "the unfinished job is still in the broker")
        assert (state.effects(before), state.effects(after), state.effects(held)) == (1, 1, 0)
    finally:
        worker.end()
        first.close()
        second.close()
        state.close()


def _send_unreadable_properties(url: str) -> None:
    raw_broker = RawBroker(url)
    raw_broker.send(Raw(body(), properties={"correlation_id": b"\xc3"}))
    raw_broker.close()

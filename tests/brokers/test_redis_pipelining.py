"""Pipelined publishing to Redis under broken connections, errors and a full memory."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
import redis.exceptions
from celery import Celery
from kombu import Connection, Queue
from redis import Redis

from harness.brokers import publisher as pipelined
from harness.brokers import publisher as publisher_module
from harness.brokers.publisher import OneByOne, Pipelined, Publisher
from harness.store.inbox import InboxRow
from tests.brokers.rows import QUEUE, ids, row
from tests.delivery.ordering.conftest import lane
from tests.delivery.ordering.lane import Lane
from tests.rigs.proxy import Proxy
from tests.rigs.servers import Valkey
from tests.rigs.workers import until

LPUSH = b"LPUSH"
LEASED = "SELECT count(*) FROM core.inbox WHERE leased_until > now() AND relay_error IS NULL"
__all__ = ["lane"]


class TruncatingProxy(Proxy):
    """A proxy that disconnects midway through the message after the next `left`.

    With `drop_reply`, it forwards exactly `left` messages and disconnects before the reply.
    """

    left: int | None = None
    drop_reply = False

    def _requests(self, client: socket.socket, server: socket.socket) -> None:
        held = b""
        while data := client.recv(1 << 20):
            if self.left is None or LPUSH not in data:
                server.sendall(data)
                continue
            if self.drop_reply:
                held += data
                if held.count(LPUSH) == self.left and held.endswith(b"\r\n"):
                    client.shutdown(socket.SHUT_RDWR)
                    server.sendall(held)
                    return
                continue
            parts = data.split(LPUSH)
            if len(parts) - 1 > self.left:
                begun = LPUSH.join(parts[: self.left + 1]) + LPUSH + parts[self.left + 1][:20]
                server.sendall(begun)
                return
            self.left -= len(parts) - 1
            server.sendall(data)


@pytest.fixture
def publish() -> Iterator[Callable[..., Publisher]]:
    made = []

    def make(url: str, **options: Any) -> Publisher:
        app = Celery("pipelined", broker=url, set_as_current=False)
        app.conf.broker_transport_options = options
        made.append(Publisher(app))
        return made[-1]

    yield make
    for publisher in made:
        publisher.close()


@pytest.fixture
def half_way(redis_url: str) -> Iterator[TruncatingProxy]:
    proxy = TruncatingProxy(redis_url)
    yield proxy
    proxy.cut_all()
    proxy.close()


def waiting(url: str, **options: Any) -> list[str]:
    """Drain the queue and return the IDs in the order that a worker would receive them."""
    with Connection(url, transport_options=options) as connection:
        return ids(Queue(QUEUE, routing_key=QUEUE)(connection.default_channel))


def length(url: str, queue: str = QUEUE) -> int:
    with Redis.from_url(url) as client:
        return int(client.llen(queue))


def drain_job_ids(url: str) -> list[str]:
    """Drain the lane's queue and return the job IDs from the relay's header."""
    found = []
    with Connection(url) as connection:
        queue = Queue("q", routing_key="q")(connection.default_channel)
        while (message := queue.get(no_ack=True)) is not None:
            found.append(message.headers["harness_job_id"])
    return found


def prioritised(number: int, priority: int) -> InboxRow:
    one = row(number)
    return replace(one, message=replace(one.message, properties={"priority": priority}))


def names(*numbers: int) -> list[str]:
    return [f"job-{number}" for number in numbers]


@pytest.mark.parametrize(
    "limit", [("MAX_MESSAGES", 20), ("MAX_BYTES", 20 * len(row(0).message.body))], ids=lambda one: one[0]
)
@pytest.mark.parametrize("passes", [0, 7, 25, 49])
def test_disconnect_mid_batch_confirms_only_answered_rows(
    publish: Callable[..., Publisher],
    half_way: TruncatingProxy,
    redis_url: str,
    passes: int,
    limit: tuple[str, int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Every confirmed row is in the queue, and the others arrive in order when resent."""
    monkeypatch.setattr(pipelined, *limit)
    publisher = publish(half_way.url)
    assert publisher([row(1000)]).confirmed == {1000}
    half_way.left = passes
    sent = publisher(rows := [row(number) for number in range(50)])
    assert isinstance(sent.error, redis.exceptions.ConnectionError), "the original error is reported"
    assert sent.refused == {}
    assert sent.confirmed == set(range(passes // 20 * 20)), "only completed round trips count"
    until(lambda: length(redis_url) == 1 + passes, 60, "the forwarded messages are queued")
    assert waiting(redis_url) == names(1000, *range(passes))
    half_way.left = None
    again = [one for one in rows if one.id not in sent.confirmed]
    assert publisher(again).confirmed == {one.id for one in again}
    assert waiting(redis_url) == [one.job_id for one in again]


def test_rows_without_reply_are_not_confirmed(
    publish: Callable[..., Publisher], half_way: TruncatingProxy, redis_url: str
) -> None:
    publisher = publish(half_way.url)
    assert publisher([row(1000)]).confirmed == {1000}
    half_way.left, half_way.drop_reply = 50, True
    sent = publisher([row(number) for number in range(50)])
    assert (sent.confirmed, sent.refused) == (set(), {})
    assert sent.error is not None
    until(lambda: length(redis_url) == 51, 60, "the server has all of them")
    half_way.left, half_way.drop_reply = None, False
    assert publisher([row(0)]).confirmed == {0}, "the next batch uses a new connection"
    assert waiting(redis_url) == names(1000, *range(50), 0)


def test_relay_loses_no_rows_after_disconnect(
    publish: Callable[..., Publisher], half_way: TruncatingProxy, redis_url: str, lane: Lane
) -> None:
    """Unconfirmed rows are released immediately and resent in order."""
    jobs = [f"job {number:02}" for number in range(30)]
    lane.put(*jobs, key=None)
    relay = lane.make_relay()
    relay.dispatcher.outlet.publish = publish(half_way.url)
    half_way.left = 12
    with pytest.raises(redis.exceptions.ConnectionError):
        relay.step()
    assert lane.one("SELECT count(*) FROM core.inbox WHERE leased_until IS NULL AND dispatches = 0") == 30
    until(lambda: length(redis_url, "q") == 12, 60, "the forwarded messages are queued")
    half_way.left = None
    assert relay.step() == 30
    assert drain_job_ids(redis_url) == jobs[:12] + jobs
    assert lane.one("SELECT count(*) FROM core.inbox WHERE leased_until > now() AND dispatches = 1") == 30


def test_failing_queue_does_not_block_other_rows(publish: Callable[..., Publisher], redis_url: str, lane: Lane) -> None:
    """The queue's key has the wrong type. Its row waits and records the server's error."""
    lane.put("one", "two", key=None)
    lane.put("bad", key=None)
    lane.put("three", "four", key=None)
    lane.all("UPDATE core.inbox SET queue = 'no list' WHERE job_id = 'bad'")
    with Redis.from_url(redis_url) as client:
        client.set("no list", "something else")
    relay = lane.make_relay()
    relay.dispatcher.outlet.publish = publish(redis_url)
    for _ in range(4):
        with contextlib.suppress(redis.exceptions.ResponseError):
            relay.step()
    assert Counter(drain_job_ids(redis_url)) == {"one": 1, "two": 1, "three": 1, "four": 1}
    error_text = lane.error("bad") or ""
    assert "WRONGTYPE" in error_text
    assert "LPUSH" not in error_text, "the error must not quote the message"
    assert lane.one("SELECT count(*) FROM core.inbox WHERE relay_error IS NULL AND leased_until > now()") == 4


def test_nothing_is_confirmed_at_maxmemory(publish: Callable[..., Publisher], own_redis: Valkey) -> None:
    publisher, rows = publish(own_redis.url), [row(number) for number in range(5)]
    with own_redis.client() as client:
        client.config_set("maxmemory", 1)
        sent = publisher(rows)
        assert (sent.confirmed, sent.refused) == (set(), {})
        assert "OOM" in type(sent.error).__name__ + str(sent.error) or "maxmemory" in str(sent.error)
        client.config_set("maxmemory", 0)
    assert publisher(rows).confirmed == set(range(5))
    assert waiting(own_redis.url) == names(*range(5))


def test_publisher_times_out_on_frozen_server(
    publish: Callable[..., Publisher], own_redis: Valkey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publisher_module, "REPLY_TIMEOUT", 1.0)
    publisher = publish(own_redis.url)
    assert publisher([row(1000)]).confirmed == {1000}
    assert own_redis.pid is not None
    os.kill(own_redis.pid, signal.SIGSTOP)
    try:
        for _ in range(2):  # first on an open connection, then on a new one
            sent = publisher([row(number) for number in range(50)])
            assert (sent.confirmed, sent.refused) == (set(), {})
            assert sent.error is not None
    finally:
        os.kill(own_redis.pid, signal.SIGCONT)
    assert publisher([row(50)]).confirmed == {50}
    assert set(waiting(own_redis.url)) >= {"job-1000", "job-50"}


def test_relay_loses_no_rows_when_server_is_killed(
    publish: Callable[..., Publisher], own_redis: Valkey, lane: Lane
) -> None:
    """The server is killed three times while the relay publishes 3,000 rows."""
    own_redis.kill()
    own_redis.fsync = True  # otherwise it postpones writing its log while the disk is busy, and a kill loses messages
    own_redis.start()
    jobs = [f"job {number:04}" for number in range(3000)]
    lane.put(*jobs, key=None)
    relay, stop = lane.make_relay(poll=0.05), threading.Event()
    relay.dispatcher.outlet.publish = publish(own_redis.url)
    runs = threading.Thread(target=relay.run, args=(stop,))
    runs.start()
    try:
        for part in (1, 2, 3):
            until(lambda: lane.one(LEASED) >= 700 * part, 60, "publishing is under way")  # noqa: B023 – waited for here
            own_redis.kill()
            own_redis.start()
        until(lambda: lane.one(LEASED) == 3000, 60, "all are sent")
    finally:
        stop.set()
        runs.join()
    assert set(drain_job_ids(own_redis.url)) == set(jobs)


def test_pipeline_honours_priorities_and_global_keyprefix(publish: Callable[..., Publisher], redis_url: str) -> None:
    options = {"global_keyprefix": "acme-", "queue_order_strategy": "priority"}
    publisher = publish(redis_url, **options)
    rows = [prioritised(0, 9), prioritised(1, 3), prioritised(2, 0), prioritised(3, 3)]
    assert publisher(rows).confirmed == {0, 1, 2, 3}
    with Redis.from_url(redis_url) as client:
        assert {key.partition(b"jobs")[0] for key in client.keys("*jobs*")} == {b"acme-"}
    assert waiting(redis_url, **options) == names(2, 1, 3, 0)


def test_pipelining_is_disabled_for_retrying_client(publish: Callable[..., Publisher], redis_url: str) -> None:
    """Such a client could resend a whole batch."""
    alone, together = publish(redis_url, retry_on_timeout=True), publish(redis_url)
    for publisher, kind in ((alone, OneByOne), (together, Pipelined)):
        assert publisher([row(number) for number in range(20)]).confirmed == set(range(20))
        assert type(publisher._sender) is kind
        assert waiting(redis_url) == names(*range(20))

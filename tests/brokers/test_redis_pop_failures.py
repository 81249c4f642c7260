"""Without the fetch script, Redis can fail between popping a message and recording it as unacknowledged."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from kombu import Consumer, Producer, Queue
from kombu.transport.virtual import QoS
from redis import Redis
from redis.exceptions import ConnectionError as Broken
from redis.exceptions import OutOfMemoryError

from harness.brokers import redis
from harness.brokers.connection import ConsumerConnection
from harness.dev.valkey import Valkey
from tests.rigs.workers import ForkedWorker, State, client, until


@pytest.fixture(autouse=True)
def _in_two_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use kombu's two-step fetch, as when scripts are denied."""
    monkeypatch.setattr(redis.RedisChannel, "atomic_fetch", False)


@pytest.fixture
def channel(own_redis: Valkey) -> Iterator[Any]:
    with ConsumerConnection(own_redis.url) as connection:
        yield connection.channel()


def popped(channel: Any) -> list[Any]:
    """Pop the next message as a worker does, and return the delivered messages."""
    found: list[Any] = []
    queue = Queue("jobs", channel=channel)
    consumer = Consumer(channel, [queue], on_message=found.append, accept=["json"])
    consumer.consume()
    channel.connection.client.drain_events(timeout=60)
    return found


def publish(channel: Any) -> None:
    with ConsumerConnection(channel.connection.client.as_uri(include_password=True)) as other:
        other.Producer().publish({"n": 1}, routing_key="jobs", declare=[Queue("jobs")], priority=5)


def test_unrecorded_message_is_still_delivered_at_maxmemory(channel: Any, own_redis: Valkey) -> None:
    publish(channel)
    own_redis.client().config_set("maxmemory", "1")
    found = popped(channel)
    assert [message.payload for message in found] == [{"n": 1}]
    own_redis.client().config_set("maxmemory", "0")
    found[0].ack()
    assert not own_redis.client().exists("unacked", channel._q_for_pri("jobs", 5))


def test_message_is_pushed_back_after_connection_error(channel: Any, own_redis: Valkey) -> None:
    publish(channel)
    pipe = channel.qos.pipe_or_acquire
    channel.qos.pipe_or_acquire = _raising(Broken("gone"))
    with pytest.raises(Broken):
        popped(channel)
    channel.qos.pipe_or_acquire = pipe
    assert [message.payload for message in popped(channel)] == [{"n": 1}], "the message is redelivered"
    assert own_redis.client().hlen("unacked") == 1


def _raising(error: Exception) -> Callable[..., Any]:
    def fail(*_: Any, **__: Any) -> Any:
        raise error

    return fail


def test_other_transports_keep_kombu_qos() -> None:
    with ConsumerConnection("memory://") as connection:
        assert type(connection.channel().qos) is QoS


def test_worker_survives_full_and_read_only_server(
    own_redis: Valkey, database: str, state: State, tmp_path: Path
) -> None:
    worker = ForkedWorker(own_redis.url, database, tmp_path / "worker.log").start()
    sender = client(own_redis.url)
    ids = [uuid4().hex for _ in range(4)]
    try:
        for job_id in ids:
            sender.send_task("credit", kwargs={"pause": 0.5}, task_id=job_id)
        with Redis.from_url(own_redis.url) as admin:
            until(lambda: state.sql("SELECT 1 FROM ledger"), 30, "the first is done")
            admin.config_set("maxmemory", "1")
            with pytest.raises(OutOfMemoryError):
                admin.set("x", "y")
            threading.Event().wait(2)
            admin.config_set("maxmemory", "0")
            admin.execute_command("REPLICAOF", "127.0.0.1", "1")
            threading.Event().wait(2)
            admin.execute_command("REPLICAOF", "NO", "ONE")
        last = uuid4().hex
        sender.send_task("credit", task_id=last)
        for job_id in (*ids, last):
            until(lambda job_id=job_id: state.settled(job_id), 60, "each job ends")
            assert state.effects(job_id) == 1
        assert worker.alive
        assert worker.text().count(" ready.") == 1
    finally:
        worker.stop()
        sender.close()


def test_message_popped_during_close_is_restored(redis_url: str) -> None:
    """The consumer is cancelled, but its BRPOP is still waiting on the server."""
    with ConsumerConnection(redis_url) as other:
        connection = ConsumerConnection(redis_url)
        channel = connection.channel()
        queue = Queue("popped", routing_key="popped")
        consumer = Consumer(channel, [queue], on_message=lambda message: None)
        consumer.consume()
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.2)
        assert channel._in_poll
        consumer.cancel()
        Producer(other.default_channel).publish({"n": 1}, routing_key="popped")
        connection.release()
        left = queue(other.default_channel).get(no_ack=True)
        assert left is not None
        assert left.payload == {"n": 1}


def test_transport_closes_after_channel_close_fails(own_redis: Valkey) -> None:
    """The transport loops until it has no channels left."""
    connection = ConsumerConnection(own_redis.url)
    channel = connection.channel()
    channel._qos = _Failing(channel)
    with pytest.raises(Broken):
        channel.close()
    transport = connection.transport
    closing = threading.Thread(target=transport.close_connection, args=(connection._connection,), daemon=True)
    closing.start()
    closing.join(20)
    assert not closing.is_alive()
    assert transport.channels == []


class _Failing(QoS):
    """Fails only once, because kombu retries at process exit."""

    failed = False

    def restore_unacked_once(self, stderr: Any = None) -> None:
        if not self.failed:
            self.failed = True
            raise Broken("the server is gone")

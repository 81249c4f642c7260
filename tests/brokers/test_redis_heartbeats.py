"""Heartbeats restore a dead worker's messages long before the visibility timeout, and leave live workers alone."""

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery

from harness.brokers.redis_heartbeats import ChannelHeartbeat
from harness.dev.valkey import Valkey
from tests.brokers.fetching import consuming, drain, drained, publish, restricted
from tests.rigs.proxy import Proxy
from tests.rigs.queues import messages
from tests.rigs.workers import ForkedWorker, State, Worker, client, until

pytestmark = pytest.mark.slow
#: Detects a dead worker in about five seconds, with the default visibility timeout of an hour.
QUICK = {"visibility_timeout": 3600, "heartbeat_timeout": 2}


# Workers


def test_killed_worker_gets_its_messages_back_after_restart(
    start_worker: Callable[..., Worker], sender: Celery, state: State, broker_url: str
) -> None:
    """The worker restarts under the same node name, as with systemd. Plain tasks are restored too."""
    settings = {"broker_transport_options": QUICK} if broker_url.startswith("redis") else {}
    worker, jobs = start_worker(concurrency=1, worker_prefetch_multiplier=3, **settings), [uuid4().hex, uuid4().hex]
    with state.block_handlers():
        for job_id in jobs:
            sender.send_task("credit", task_id=job_id)
        sender.send_task("plain", args=(1,), task_id="plain")
        until(lambda: state.running() and worker.has_logged("[plain] received"), 30)
        worker.kill()
    worker.start()
    until(lambda: all(map(state.settled, jobs)) and worker.has_logged("[plain] succeeded"), 20, "all are redelivered")
    assert [state.effects(job_id) for job_id in jobs] == [1, 1]
    until(lambda: messages(broker_url) == 0, 30, "all are acknowledged")


def test_running_job_is_deduplicated_after_server_restart(
    own_redis: Valkey, database: str, state: State, tmp_path: Path
) -> None:
    """A new connection cannot acknowledge the old one's messages, so they are redelivered."""
    worker = ForkedWorker(own_redis.url, database, tmp_path / "log", broker_transport_options=QUICK).start()
    sender, job_id = client(own_redis.url), uuid4().hex
    try:
        with state.block_handlers():
            sender.send_task("credit", task_id=job_id)
            until(state.running, 30)
            own_redis.restart()
        until(lambda: state.settled(job_id) and messages(own_redis.url) == 0, 30, "it is acknowledged")
        assert state.effects(job_id) == 1
    finally:
        worker.end()
        sender.close()


def test_worker_recovers_from_silent_connection(own_redis: Valkey, database: str, state: State, tmp_path: Path) -> None:
    """The connections stay open but carry no data. The worker's messages are redelivered over new ones."""
    proxy, sender, job_id = Proxy(own_redis.url), client(own_redis.url), uuid4().hex
    options = QUICK | {"socket_timeout": 1}
    worker = ForkedWorker(proxy.url, database, tmp_path / "log", broker_transport_options=options).start()
    try:
        with state.block_handlers():
            sender.send_task("credit", task_id=job_id)
            until(state.running, 30)
            assert proxy.go_silent()
        until(lambda: state.settled(job_id) and messages(own_redis.url) == 0, 20, "it is acknowledged")
        assert state.effects(job_id) == 1
    finally:
        worker.end()
        sender.close()
        proxy.close()


def test_stalled_worker_drops_its_prefetched_messages(
    redis_url: str, database: str, state: State, tmp_path: Path
) -> None:
    """Another worker has received them in the meantime. The stalled one only finishes its running job."""
    settings: dict[str, Any] = {"worker_prefetch_multiplier": 2, "broker_transport_options": QUICK}
    workers = [
        ForkedWorker(redis_url, database, tmp_path / name, concurrency=1, **settings)
        for name in ("still.log", "other.log")
    ]
    still, other = workers
    sender, job_id = client(redis_url), uuid4().hex
    try:
        still.start()
        with state.block_handlers():
            sender.send_task("credit", task_id=job_id)
            sender.send_task("plain", args=(1,), task_id="plain")
            until(lambda: state.running() and still.has_logged("[plain] received"), 30)
            assert still.process is not None
            os.killpg(still.process.pid, signal.SIGSTOP)
        other.start()
        until(lambda: all(other.has_logged(f"[{one}] received") for one in (job_id, "plain")), 20, "another has them")
        os.killpg(still.process.pid, signal.SIGCONT)
        until(lambda: state.settled(job_id) and messages(redis_url) == 0, 20, "both copies have ended")
        assert state.effects(job_id) == 1
        other.wait_for_log("[plain] succeeded")
        assert [worker.has_logged("[plain] succeeded") for worker in workers] == [False, True]
        again = uuid4().hex
        other.kill()
        sender.send_task("credit", task_id=again)
        until(lambda: state.settled(again), 20, "the worker resumes")
    finally:
        for worker in workers:
            worker.end()
        sender.close()


def test_worker_keeps_its_job_during_warm_shutdown(redis_url: str, database: str, state: State, tmp_path: Path) -> None:
    """The event loop is blocked during shutdown in every pool, and during any job in the solo pool."""
    workers = [
        ForkedWorker(
            redis_url,
            database,
            tmp_path / pool,
            concurrency=1,
            broker_transport_options=QUICK,
            options=["--pool", pool],
        )
        for pool in ("prefork", "solo", "threads", "watches")
    ]
    watcher = workers.pop()
    watcher.options = []
    sender, jobs = client(redis_url), [uuid4().hex for _ in workers]
    try:
        for worker in workers:
            worker.start()
        for job_id in jobs:
            sender.send_task("credit", kwargs={"pause": 8}, task_id=job_id)
        until(lambda: state.running() == len(jobs), 30, "each has a job")
        watcher.start()
        for worker in workers:
            worker.terminate()
        until(lambda: all(map(state.settled, jobs)), 30)
        assert not watcher.has_logged("received"), "no job was redelivered"
        assert [state.effects(job_id) for job_id in jobs] == [1] * len(jobs)
    finally:
        for worker in (*workers, watcher):
            worker.end()
        sender.close()


# Channels


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_late_ack_or_reject_does_not_affect_redelivered_message(own_redis: Valkey, prefix: str) -> None:
    both: dict[str, Any] = QUICK | {"global_keyprefix": prefix}
    for n in range(3):
        publish(own_redis.url, {"n": n}, transport=both)
    server, unacked = own_redis.client(), f"{prefix}unacked"
    with consuming(own_redis.url, **both) as late:
        first, second, _ = drain(late, 3)
        with consuming(own_redis.url, **both) as other:
            new = drain(other, 3, 20)  # `late` is not polled, so it sends no heartbeats
            assert sorted(message.payload["n"] for message in new) == [0, 1, 2]
            assert all(message.delivery_info["redelivered"] for message in new)
            first.ack()
            second.reject(requeue=True)
            late.close()  # restores all its messages
            assert (server.hlen(unacked), server.llen(f"{prefix}jobs")) == (3, 0)
            for message in new:
                message.ack()
            assert not server.exists(unacked, f"{unacked}_index", f"{prefix}jobs")
            until(
                lambda: drained(other, 4) or server.zcard(f"{unacked}_heartbeats") == 1, 30, "its heartbeat is removed"
            )


def test_live_and_plain_kombu_consumers_keep_their_messages(own_redis: Valkey) -> None:
    """Simulates a server stall, after which every heartbeat has expired."""
    for n in range(3):
        publish(own_redis.url, {"n": n}, f"queue{n}")
    server = own_redis.client()
    with (
        consuming(own_redis.url, "queue0", kombus=True, **QUICK) as plain,
        consuming(own_redis.url, "queue1", **QUICK) as one,
        consuming(own_redis.url, "queue2", **QUICK) as two,
    ):
        for channel in (plain, one, two):
            drain(channel)
        names = server.zrange("unacked_heartbeats", 0, -1)
        assert len(names) == 2
        server.zadd("unacked_heartbeats", dict.fromkeys(names, 1.0))
        end = time.monotonic() + 4
        while time.monotonic() < end:
            drained(one, 2)
            drained(two, 2)
        assert (len(one.found), len(two.found), server.hlen("unacked")) == (1, 1, 3)
        assert not server.exists("queue0", "queue1", "queue2")


def test_heartbeats_work_at_maxmemory(own_redis: Valkey, caplog: pytest.LogCaptureFixture) -> None:
    server = own_redis.client()
    with consuming(own_redis.url, **QUICK) as channel:
        drained(channel, 1)
        ((name, before),) = server.zrange("unacked_heartbeats", 0, -1, withscores=True)
        server.config_set("maxmemory", "1")
        until(lambda: drained(channel, 1) or (server.zscore("unacked_heartbeats", name) or 0) > before, 30)
        server.config_set("maxmemory", "0")
    assert "heartbeat" not in caplog.text


def test_large_message_is_restored_under_load(own_redis: Valkey) -> None:
    """kombu restarts the restore whenever another message is fetched or acknowledged."""
    stop, end = threading.Event(), time.monotonic() + 30

    def load() -> None:
        with own_redis.client() as busy:
            while not stop.is_set() and time.monotonic() < end:
                busy.hset("unacked", "another", "message")
                busy.hdel("unacked", "another")

    publish(own_redis.url, {"n": "x" * 2_000_000})
    with consuming(own_redis.url, **QUICK) as dead, consuming(own_redis.url, **QUICK) as other:
        (message,) = drain(dead)
        thread = threading.Thread(target=load)
        thread.start()
        other.qos.restore_by_tag(message.delivery_tag)
        assert time.monotonic() < end, "the restore finished only after the load stopped"
        stop.set()
        thread.join()
        assert drain(other)[0].body == message.body


def test_requeue_works_at_maxmemory(own_redis: Valkey) -> None:
    publish(own_redis.url, {"n": 1})
    with consuming(own_redis.url, **QUICK) as channel:
        (message,) = drain(channel)
        own_redis.client().config_set("maxmemory", "1")
        message.reject(requeue=True)
        assert own_redis.client().llen("jobs") == 1
        assert not own_redis.client().exists("unacked", "unacked_index")
        own_redis.client().config_set("maxmemory", "0")


def test_denied_heartbeat_is_logged_and_consuming_continues(
    own_redis: Valkey, caplog: pytest.LogCaptureFixture
) -> None:
    url = restricted(own_redis, "resetkeys ~jobs ~unacked ~unacked_index ~unacked_mutex ~_kombu*")
    publish(own_redis.url, {"n": 1})
    with consuming(url, priority_steps=[0], **QUICK) as channel:
        drain(channel)[0].ack()
        assert not own_redis.client().exists("unacked", "unacked_index", "jobs")
    assert caplog.text.count("rejected a heartbeat") == 1


def test_check_raises_error_from_heartbeat_thread() -> None:
    """A worker that runs jobs in its main process must also drop messages that were requeued."""
    heartbeat = ChannelHeartbeat.__new__(ChannelHeartbeat)
    heartbeat.lost, heartbeat._next = ConnectionResetError("given to others"), float("inf")
    with pytest.raises(ConnectionResetError, match="given to others"):
        heartbeat.check()
    heartbeat.check()


@pytest.mark.parametrize("batched", [False, True])
def test_lost_acknowledgement_makes_the_consumer_reconnect(redis_url: str, batched: bool) -> None:
    publish(redis_url, {"n": 1})
    with closing(Proxy(redis_url)) as proxy, consuming(proxy.url, socket_timeout=2, visibility_timeout=3600) as channel:
        (message,) = drain(channel)
        proxy.hold("HDEL")
        with pytest.raises(channel.connection_errors) as lost, channel.qos.batched_acks() if batched else nullcontext():
            message.ack()
        with pytest.raises(channel.connection_errors) as raised:
            channel.fetch.heartbeat.check()
        assert raised.value is lost.value
        proxy.release()

"""The Redis fetch pops a message and records it as unacknowledged atomically."""

import json
import threading
import time
from pathlib import Path
from uuid import uuid4

import pytest
from kombu import Connection
from kombu.transport.redis import Channel
from kombu.utils.json import dumps

from harness.brokers import redis_fetch
from harness.dev.valkey import Valkey
from tests.brokers.fetching import (
    breaks,
    calls,
    consuming,
    count_empty_fetches,
    drain,
    drained,
    notes,
    publish,
    restricted,
)
from tests.rigs.proxy import Proxy
from tests.rigs.workers import ForkedWorker, State, client, until


def test_fetch_records_message_as_unacked(own_redis: Valkey) -> None:
    with consuming(own_redis.url) as channel:
        drained(channel, 1)
        heartbeats = calls(own_redis, "zadd")
        publish(own_redis.url, {"n": 1})
        (sent,) = own_redis.client().lrange("jobs", 0, -1)
        (message,) = drain(channel)
        assert message.payload == {"n": 1}
        assert own_redis.client().hget("unacked", message.delivery_tag) == b"[" + sent + b', "", "jobs"]'
        assert own_redis.client().zscore("unacked_index", message.delivery_tag)
        assert calls(own_redis, "brpop") == 0
        assert calls(own_redis, "hset") == calls(own_redis, "zadd") - heartbeats == 1, (
            "only the script writes the entry"
        )
        message.ack()
        assert not own_redis.client().exists("jobs", "unacked", "unacked_index")


def test_duplicate_messages_get_separate_unacked_entries(own_redis: Valkey) -> None:
    """With the producer's tag, the first acknowledgement would remove both."""
    publish(own_redis.url, {"n": 1})
    own_redis.client().lpush("jobs", own_redis.client().lindex("jobs", 0) or b"")
    with consuming(own_redis.url) as channel:
        first, second = drain(channel, 2)
        first.ack()
        assert len(notes(own_redis)) == 1
        second.reject(requeue=True)
        assert own_redis.client().llen("jobs") == 1


@pytest.mark.parametrize("kombus", [False, True], ids=["harness", "kombu"])
def test_message_is_restored_after_lost_reply(own_redis: Valkey, kombus: bool) -> None:
    """The process survives the broken connection, so it need not wait for the visibility timeout."""
    proxy = Proxy(own_redis.url)
    try:
        with consuming(proxy.url, kombus=kombus) as channel:
            drained(channel, 1)
            handed = proxy.swallow("delivery_tag")
            publish(own_redis.url, {"n": 1})
            breaks(channel, handed, proxy.cut_all)
            assert channel.found == []
            assert own_redis.client().llen("jobs") == (0 if kombus else 1), "kombu's own fetch loses it"
            assert not own_redis.client().exists("unacked", "unacked_index")
            if not kombus:
                assert [message.payload for message in drain(channel)] == [{"n": 1}]
    finally:
        proxy.close()


def test_lost_fetch_is_restored_after_server_restart(own_redis: Valkey) -> None:
    proxy = Proxy(own_redis.url)
    try:
        with consuming(proxy.url) as channel:
            drained(channel, 1)
            handed = proxy.swallow("delivery_tag")
            publish(own_redis.url, {"n": 1})
            breaks(channel, handed, own_redis.kill)
        own_redis.start()
        assert not own_redis.client().llen("jobs")
        with consuming(proxy.url, "others", unacked_key="another"):
            assert not own_redis.client().llen("jobs"), "a consumer with another unacked key restores nothing"
        with consuming(proxy.url) as channel:
            assert [message.payload for message in drain(channel)] == [{"n": 1}]
    finally:
        proxy.close()


@pytest.mark.parametrize("kombus", [False, True], ids=["harness", "kombu"])
def test_message_survives_worker_killed_during_fetch(
    own_redis: Valkey, database: str, state: State, tmp_path: Path, kombus: bool
) -> None:
    environment = {"TEST_KOMBUS_FETCH": "1"} if kombus else {}
    proxy, job_id = Proxy(own_redis.url), uuid4().hex
    sender = client(own_redis.url)
    worker = ForkedWorker(proxy.url, database, tmp_path / "worker.log", environment=environment).start()
    second = ForkedWorker(own_redis.url, database, tmp_path / "second.log", environment=environment)
    try:
        handed = proxy.swallow(job_id)
        sender.send_task("credit", task_id=job_id)
        assert handed.wait(30)
        worker.kill()
        assert state.fence(job_id) is None
        assert own_redis.client().hlen("unacked") == (0 if kombus else 1)
        if not kombus:
            second.start()
            until(lambda: state.settled(job_id), 60, "the job is redelivered")
            assert state.effects(job_id) == 1
    finally:
        worker.stop()
        second.stop()
        sender.close()
        proxy.close()


def test_any_queue_or_priority_wakes_consumer(own_redis: Valkey, monkeypatch: pytest.MonkeyPatch) -> None:
    """Polling is effectively disabled, so only client tracking can trigger the fetch."""
    monkeypatch.setattr(redis_fetch, "FETCH_ALL_AFTER", 3600.0)
    with consuming(own_redis.url, "one", "two") as channel:
        drained(channel, 1)
        for n, (queue, priority) in enumerate((("one", 0), ("two", 9), ("two", 0), ("one", 5)), 1):
            publish(own_redis.url, {"n": n}, queue, priority=priority)
            assert drain(channel, n)[-1].payload == {"n": n}


def test_message_published_during_empty_fetch_wakes_consumer(
    own_redis: Valkey, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message arrives before the empty fetch's reply is read."""
    monkeypatch.setattr(redis_fetch, "FETCH_ALL_AFTER", 3600.0)
    with consuming(own_redis.url) as channel:
        for n in range(1, 50):
            channel.connection.cycle.on_poll_start()
            publish(own_redis.url, {"n": n})
            assert drain(channel, n)[-1].payload == {"n": n}


def test_idle_consumer_polls_once_a_second(own_redis: Valkey) -> None:
    with consuming(own_redis.url) as channel:
        drained(channel, 1)
        begin = count_empty_fetches(own_redis)
        end = time.monotonic() + 3
        while time.monotonic() < end:
            drained(channel, 1)
        drained(channel, 1)  # a stall may have ended the loop before a poll was due
        assert 1 <= count_empty_fetches(own_redis) - begin <= 5


@pytest.mark.parametrize("refused", ["-client", "-client -brpop"])
def test_consumer_polls_without_client_tracking(
    own_redis: Valkey, refused: str, caplog: pytest.LogCaptureFixture
) -> None:
    """BRPOP paces the polling. If that is denied too, the consumer polls once a second."""
    url = restricted(own_redis, refused)
    with consuming(url, "one", "two") as channel:
        for n, queue in enumerate(("two", "one", "two"), 1):
            for _ in range(3):
                drained(channel, n)
            publish(own_redis.url, {"n": n}, queue)
            assert drain(channel, n)[-1].payload == {"n": n}
        begin = count_empty_fetches(own_redis)
        end = time.monotonic() + 2
        while time.monotonic() < end:
            drained(channel, 4)
        drained(channel, 4)  # a stall may have ended the loop before a poll was due
        assert 1 <= count_empty_fetches(own_redis) - begin <= (8 if "brpop" in refused else 60)
    assert ("rejected BRPOP" in caplog.text) == ("brpop" in refused)


def test_consumer_works_with_resp2(own_redis: Valkey, monkeypatch: pytest.MonkeyPatch) -> None:
    """redis-py before 8 defaults to RESP2, which has no push messages."""
    params = Channel._connparams
    two = {"protocol": 2}
    monkeypatch.setattr(Channel, "_connparams", lambda self, asynchronous=False: params(self, asynchronous) | two)
    with consuming(own_redis.url) as channel:
        for n in range(1, 4):
            drained(channel, n)
            publish(own_redis.url, {"n": n})
            assert drain(channel, n)[-1].payload == {"n": n}
        assert calls(own_redis, "client|tracking") == 0


def test_fetch_falls_back_to_kombu_when_scripts_are_denied(own_redis: Valkey, caplog: pytest.LogCaptureFixture) -> None:
    publish(own_redis.url, {"n": 1})
    with consuming(restricted(own_redis, "-eval -evalsha")) as channel:
        (message,) = drain(channel)
        message.ack()
        assert not own_redis.client().exists("unacked", "unacked_index")
    assert caplog.text.count("rejected the fetch script") == 1


def test_script_is_reloaded_after_flush_or_restart(own_redis: Valkey) -> None:
    with consuming(own_redis.url) as channel:
        for n in range(1, 4):
            own_redis.client().script_flush()
            publish(own_redis.url, {"n": n})
            assert drain(channel, n)[-1].payload == {"n": n}
        own_redis.restart()
        publish(own_redis.url, {"n": 4})
        with pytest.raises(channel.connection_errors):
            drain(channel, 4)
        assert drain(channel, 4)[-1].payload == {"n": 4}
        assert calls(own_redis, "eval") == 1


def test_fetch_and_ack_work_at_maxmemory(own_redis: Valkey) -> None:
    with consuming(own_redis.url) as channel:
        publish(own_redis.url, {"n": 1})
        own_redis.client().config_set("maxmemory", "1")
        (message,) = drain(channel)
        assert len(notes(own_redis)) == 1
        message.ack()
        assert not own_redis.client().exists("unacked", "unacked_index")
        own_redis.client().config_set("maxmemory", "0")


def test_message_stays_queued_if_unacked_entry_cannot_be_written(own_redis: Valkey) -> None:
    publish(own_redis.url, {"n": 1})
    for key in ("unacked", "unacked_index"):
        own_redis.client().set(key, "no hash, no sorted set")
        with consuming(own_redis.url) as channel, pytest.raises(channel.ResponseError, match="WRONGTYPE"):
            drain(channel)
        assert own_redis.client().llen("jobs") == 1
        own_redis.client().delete(key)
        assert not own_redis.client().exists("unacked")


#: kombu propagates the type's own exception, which here is not a ValueError.
NO_DECIMAL = {
    "body": "",
    "headers": {"x": {"__type__": "decimal", "__value__": "abc"}},
    "properties": {"delivery_tag": "t", "delivery_info": {"exchange": "", "routing_key": "jobs"}},
}
GARBAGE = {
    "empty": b"",
    "no UTF-8": b"\xff\xfe",
    "no JSON": b"{ no",
    "another encoding": json.dumps({"n": 1}).encode("utf-16"),
    "no envelope": b'{"n": 1}',
    "an envelope by its looks": b'{"delivery_tag": 0x1F}',
    "… that is no UTF-8": b'{"delivery_tag": "\xff"}',
    "… that is nested too deep": b'{"delivery_tag": ' + b"[" * 100_000 + b"]" * 100_000 + b"}",
    "… with a value that is none of its type": json.dumps(NO_DECIMAL).encode(),
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE)
def test_malformed_item_is_delivered_and_can_be_requeued(own_redis: Valkey, garbage: bytes) -> None:
    """Its unacked entry is wrapped so that any worker can restore it."""
    own_redis.client().lpush("jobs", garbage)
    with consuming(own_redis.url) as channel:
        (message,) = drain(channel)
        assert message.raw_body == garbage
        assert len(notes(own_redis)) == 1
        message.reject(requeue=True)
        assert own_redis.client().llen("jobs") == 1
        assert drain(channel, 2)[1].raw_body == garbage
        channel.found[1].ack()
        assert not own_redis.client().exists("jobs", "unacked", "unacked_index")


@pytest.mark.parametrize("garbage", [one for name, one in GARBAGE.items() if "…" in name or "looks" in name])
def test_malformed_item_of_dead_worker_is_restored(own_redis: Valkey, garbage: bytes) -> None:
    """The worker died before wrapping the item. kombu would crash while restoring this entry."""
    own_redis.client().lpush("jobs", garbage)
    own_redis.client().hset("unacked", "left", b"[" + garbage + b', "", "jobs"]')
    own_redis.client().zadd("unacked_index", {"left": 1.0})
    with consuming(own_redis.url) as channel:
        assert [message.raw_body for message in drain(channel, 2)] == [garbage] * 2


def test_message_with_null_headers_can_be_requeued(own_redis: Valkey) -> None:
    """kombu drops a message whose headers it cannot modify."""
    publish(own_redis.url, {"n": 1})
    envelope = json.loads(own_redis.client().rpop("jobs") or b"")
    own_redis.client().lpush("jobs", json.dumps(envelope | {"headers": None}))
    with consuming(own_redis.url) as channel:
        drain(channel)[0].reject(requeue=True)
        assert drain(channel, 2)[1].body == channel.found[0].body


def test_unroutable_unacked_entry_is_kept(own_redis: Valkey, caplog: pytest.LogCaptureFixture) -> None:
    """kombu drops the message where no queue is bound to its exchange any more."""
    publish(own_redis.url, {"n": 1})
    envelope = json.loads(own_redis.client().rpop("jobs") or b"")
    left = {"a": dumps([envelope, "gone", "jobs"]), "b": "nonsense", "c": dumps([envelope, "", "jobs"])}
    for tag, note in left.items():
        own_redis.client().hset("unacked", tag, note)
        own_redis.client().zadd("unacked_index", {tag: 1.0})
    with consuming(own_redis.url) as channel:
        assert [message.payload for message in drain(channel)] == [{"n": 1}], "other messages are still restored"
        assert {b"a", b"b"} < {*own_redis.client().hkeys("unacked")}
    assert "gone" in caplog.text
    assert "b" in caplog.text


def test_no_ack_consumer_leaves_no_unacked_entry(own_redis: Valkey) -> None:
    publish(own_redis.url, {"n": 1})
    with consuming(own_redis.url, no_ack=True) as channel:
        drain(channel)
        assert not own_redis.client().exists("unacked", "unacked_index")


def test_message_for_cancelled_consumer_is_restored(own_redis: Valkey) -> None:
    with consuming(own_redis.url) as channel:
        drained(channel, 1)
        publish(own_redis.url, {"n": 1})
        channel.connection.cycle.on_poll_start()
        assert not channel._in_poll or own_redis.client().hlen("unacked") == 1
        channel.consumer.cancel()
    assert own_redis.client().llen("jobs") == 1
    assert not own_redis.client().exists("unacked", "unacked_index")


def test_fetch_honours_global_keyprefix(own_redis: Valkey) -> None:
    prefix = {"global_keyprefix": "shop:"}
    publish(own_redis.url, {"n": 1}, transport=prefix)
    own_redis.client().lpush("shop:jobs", b"garbage")
    with consuming(own_redis.url, **prefix) as channel:
        first, second = drain(channel, 2)
        assert (first.payload, second.body) == ({"n": 1}, b"garbage")
        assert own_redis.client().hlen("shop:unacked") == 2
        first.ack()
        second.reject(requeue=True)
        assert own_redis.client().llen("shop:jobs") == 1
        assert not own_redis.client().exists("shop:unacked")


def test_busy_queue_does_not_block_another(own_redis: Valkey) -> None:
    for n in range(100):
        publish(own_redis.url, {"n": n}, "busy")
    publish(own_redis.url, {"n": 1000}, "other")
    with consuming(own_redis.url, "busy", "other") as channel:
        share = redis_fetch.MAX_BATCH // 2
        found = [message.payload["n"] for message in drain(channel, share + 2)]
    assert found[: share + 2] == [*range(share), 1000, share]


def test_kombu_fetch_is_used_without_ack_emulation(own_redis: Valkey) -> None:
    publish(own_redis.url, {"n": 1})
    with consuming(own_redis.url, ack_emulation=False) as channel:
        drain(channel)
        assert calls(own_redis, "brpop") == 1
        assert not own_redis.client().exists("unacked")


def test_concurrent_consumers_receive_each_message_once(own_redis: Valkey) -> None:
    taken: list[int] = []

    def take() -> None:
        with consuming(own_redis.url) as channel:
            while len(taken) < 300:
                drained(channel, 1)
                for message in channel.found:
                    taken.append(message.payload["n"])
                    message.ack()
                channel.found.clear()

    threads = [threading.Thread(target=take) for _ in range(4)]
    for thread in threads:
        thread.start()
    with Connection(own_redis.url) as connection:
        producer = connection.Producer()
        for n in range(300):
            producer.publish({"n": n}, routing_key="jobs", priority=n % 10)
    for thread in threads:
        thread.join(60)
    assert sorted(taken) == list(range(300))
    assert not own_redis.client().exists("jobs", "unacked", "unacked_index")

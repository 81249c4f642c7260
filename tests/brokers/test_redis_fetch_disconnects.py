"""Redis fetches under broken connections and unusual server replies."""

import threading
import time
from contextlib import suppress
from typing import Any

import pytest
from kombu import Exchange, Queue
from redis import Redis
from redis.exceptions import RedisError, ResponseError

from harness.brokers import redis_fetch
from harness.dev.valkey import Valkey
from tests.brokers.fetching import calls, consuming, count_empty_fetches, drain, drained, notes, publish, restricted
from tests.rigs.proxy import Proxy
from tests.rigs.workers import until


def test_reply_truncated_at_any_offset_loses_nothing(own_redis: Valkey) -> None:
    proxy = Proxy(own_redis.url)
    places = (*range(0, 60, 3), *range(60, 340, 40))
    try:
        with consuming(proxy.url) as channel:
            for n, at in enumerate(places, 1):
                drained(channel, n)
                proxy.break_off("delivery_tag", at)
                publish(own_redis.url, {"n": n})
                with pytest.raises(channel.connection_errors):
                    drain(channel, n)
                assert drain(channel, n)[-1].payload == {"n": n}
                channel.found[-1].ack()
        assert not own_redis.client().exists("jobs", "unacked", "unacked_index")
    finally:
        proxy.close()


def test_reply_can_arrive_byte_by_byte(own_redis: Valkey) -> None:
    proxy = Proxy(own_redis.url)
    proxy.byte_by_byte = True
    try:
        with consuming(proxy.url) as channel:
            for n in range(1, 4):
                drained(channel, n)
                publish(own_redis.url, {"n": n})
                assert drain(channel, n)[-1].payload == {"n": n}
    finally:
        proxy.close()


def test_message_taken_by_abandoned_fetch_is_restored(own_redis: Valkey, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server runs the fetch late, as it may after a network partition or a stall."""
    monkeypatch.setattr(redis_fetch, "SEARCH_EVERY", 0.5)
    proxy = Proxy(own_redis.url)
    try:
        with consuming(proxy.url, health_check_interval=1) as channel:
            drained(channel, 1)
            proxy.hold("EVALSHA")
            until(lambda: drained(channel, 1) or proxy.holds, 30, "a fetch")
            given_up = channel.client.connection._sock
            until(
                lambda: drained(channel, 1) or channel.client.connection._sock is not given_up,
                20,
                "the broken connection is noticed",
            )
            drained(channel, 1)
            channel.qos.prefetch_count = 1
            publish(own_redis.url, {"n": 1})
            drain(channel)
            publish(own_redis.url, {"n": 2})
            proxy.release()
            until(lambda: len(notes(own_redis)) == 2, 30, "the abandoned fetch has taken a message")
            channel.found[0].ack()
            assert drain(channel, 2)[-1].payload == {"n": 2}
    finally:
        proxy.close()


def test_interrupted_fetch_restores_message(own_redis: Valkey) -> None:
    """A signal handler can interrupt the read. The partial reply must not be mistaken for the next one."""
    with consuming(own_redis.url) as channel:
        drained(channel, 1)
        publish(own_redis.url, {"n": 1})
        connection = channel.client.connection
        usual = connection.read_response

        def read_response(**options: Any) -> Any:
            if channel._in_poll:
                del connection.read_response
                raise SystemExit(0)
            return usual(**options)

        connection.read_response = read_response
        with pytest.raises(SystemExit):
            drain(channel)
        assert own_redis.client().llen("jobs") == 1, "the message is restored immediately"
        publish(own_redis.url, {"n": 2})
        assert sorted(message.payload["n"] for message in drain(channel, 2)) == [1, 2]
        for message in channel.found:
            message.ack()
        assert not own_redis.client().exists("jobs", "unacked", "unacked_index")


def test_channel_at_prefetch_limit_survives_invalidations(own_redis: Valkey) -> None:
    with consuming(own_redis.url, "one", "two") as channel:
        channel.qos.prefetch_count = 1
        drained(channel, 1)
        publish(own_redis.url, {"n": 1}, "one")
        drain(channel)
        connected = channel.client.connection._sock
        for n in range(3):
            publish(own_redis.url, {"n": n}, "two")
            drained(channel, 2)
        assert channel.client.connection._sock is connected
        channel.found[0].ack()
        drain(channel, 2)
        assert channel.client.connection._sock is connected


def test_channel_at_prefetch_limit_reconnects(own_redis: Valkey) -> None:
    with consuming(own_redis.url) as channel:
        channel.qos.prefetch_count = 1
        publish(own_redis.url, {"n": 1})
        drain(channel)
        own_redis.client().execute_command("CLIENT", "KILL", "TYPE", "normal")
        for _ in range(3):
            drained(channel, 2)
        channel.found[0].ack()
        publish(own_redis.url, {"n": 2})
        assert drain(channel, 2)[1].payload == {"n": 2}


def test_only_changed_lists_are_polled(own_redis: Valkey, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_fetch, "FETCH_ALL_AFTER", 3600.0)
    with consuming(own_redis.url, *(f"queue{n}" for n in range(50))) as channel:
        until(lambda: drained(channel, 1) or count_empty_fetches(own_redis), 30, "the first fetch of every list")
        before = calls(own_redis, "rpop")
        for n in range(1, 6):
            publish(own_redis.url, {"n": n}, f"queue{7 * n}")
            drain(channel, n)
        drained(channel, 6)
        assert calls(own_redis, "rpop") - before <= 5 * 3


def test_added_queue_is_polled_immediately(own_redis: Valkey, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis_fetch, "FETCH_ALL_AFTER", 3600.0)
    with consuming(own_redis.url) as channel:
        drained(channel, 1)
        publish(own_redis.url, {"n": 1}, "added")
        channel.consumer.add_queue(Queue("added", Exchange("", "direct"), "added"))
        channel.consumer.consume()
        assert drain(channel)[0].payload == {"n": 1}


def test_small_tracking_table_causes_no_busy_loop(own_redis: Valkey) -> None:
    """The server reports each key that it evicts from the tracking table as changed."""
    own_redis.client().config_set("tracking-table-max-keys", 1)
    with consuming(own_redis.url, "one", "two") as channel:
        drained(channel, 1)
        before = count_empty_fetches(own_redis)
        end = time.monotonic() + 1.5
        while time.monotonic() < end:
            drained(channel, 1)
        assert count_empty_fetches(own_redis) - before < 30
        publish(own_redis.url, {"n": 1}, "two")
        assert drain(channel)[0].payload == {"n": 1}


def test_consumer_backs_off_while_server_is_busy(own_redis: Valkey) -> None:
    own_redis.client().config_set("busy-reply-threshold", 50)

    def busy() -> None:
        with suppress(ResponseError), Redis.from_url(own_redis.url, socket_timeout=120) as client:
            client.eval("while true do end", 0)

    thread = threading.Thread(target=busy)
    with consuming(own_redis.url, unacked_restore_throttle=1_000_000) as channel:
        channel.connection.cycle.maybe_restore_messages()  # the throttle lets kombu's first call through
        drained(channel, 1)
        thread.start()
        started = time.monotonic()
        until(lambda: _is_busy(own_redis), 30, "the server is busy")
        connected = channel.client.connection._sock
        until(lambda: drained(channel, 1) or channel._brpop_sent_at + 1 < time.monotonic(), 30, "a fetch was sent")
        for _ in range(5):
            drained(channel, 1)
        own_redis.client().script_kill()
        thread.join()
        rejected = own_redis.client().info("commandstats")["cmdstat_evalsha"]["rejected_calls"]
        assert 1 <= rejected <= 3 + time.monotonic() - started
        publish(own_redis.url, {"n": 1})
        assert drain(channel)[0].payload == {"n": 1}
        assert channel.client.connection._sock is connected


def _is_busy(server: Valkey) -> bool:
    try:
        server.client().ping()
    except RedisError as error:
        return "BUSY" in str(error)
    return False


@pytest.mark.parametrize("refused", ["-rpop", "-exists", "-zadd"])
def test_fetch_falls_back_to_kombu_when_scripted_command_is_denied(
    own_redis: Valkey, refused: str, caplog: pytest.LogCaptureFixture
) -> None:
    with consuming(restricted(own_redis, refused)) as channel:
        drained(channel, 1)
        publish(own_redis.url, {"n": 1})
        if refused == "-zadd":  # kombu needs ZADD too
            with suppress(ResponseError):
                drained(channel, 1)
        else:
            drain(channel)[0].ack()
    assert caplog.text.count("rejected the fetch script") == 1
    assert len(channel.found) + own_redis.client().llen("jobs") == 1
    assert not own_redis.client().exists("unacked")


def test_malformed_item_is_delivered_at_maxmemory(own_redis: Valkey) -> None:
    with consuming(own_redis.url) as channel:
        drained(channel, 1)
        own_redis.client().lpush("jobs", b"no message")
        own_redis.client().config_set("maxmemory", "1")
        (message,) = drain(channel)
        assert message.raw_body == b"no message"
        message.ack()
        assert not own_redis.client().exists("jobs", "unacked", "unacked_index")
        own_redis.client().config_set("maxmemory", "0")

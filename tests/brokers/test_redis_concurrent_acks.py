"""On gevent, every task acknowledges its own message, and kombu's pool has ten connections."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
from kombu import Connection
from redis import Redis

from harness.brokers.redis import RedisTransport

TASKS = 30


@pytest.mark.parametrize("settle", ["ack", "reject"])
def test_more_tasks_than_connections_settle_their_messages(redis_url, settle):
    with Connection(redis_url, transport=RedisTransport) as connection, Redis.from_url(redis_url) as client:
        channel, barrier = connection.default_channel, Barrier(TASKS)
        channel.queue_declare("jobs")
        for number in range(TASKS):
            connection.Producer().publish(number, routing_key="jobs")
        messages = [channel.basic_get("jobs") for _ in range(TASKS)]
        assert client.hlen("unacked") == TASKS

        def finish(message):
            barrier.wait(60)
            getattr(message, settle)()

        with ThreadPoolExecutor(TASKS) as pool:
            list(pool.map(finish, messages))
        assert client.hlen("unacked") == 0

"""A channel reuses its Redis client until its connection pool changes."""

from harness.brokers.connection import ConsumerConnection


def test_one_client_per_pool(redis_url: str) -> None:
    with ConsumerConnection(redis_url) as connection:
        channel = connection.default_channel
        first = channel._create_client()
        assert channel._create_client() is first
        queue = connection.SimpleQueue("one")
        queue.put("hello")
        assert queue.get(timeout=60).payload == "hello"
        queue.close()
        channel._disconnect_pools()
        second = channel._create_client()
        assert second is not first
        assert second.connection_pool is channel.pool
        assert second.ping()

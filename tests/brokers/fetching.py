"""Helpers for consuming from Redis and inspecting the server."""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import kombu
import pytest
from kombu import Consumer, Exchange, Queue

from harness.brokers.connection import ConsumerConnection
from harness.dev.valkey import Valkey
from tests.rigs.workers import until


@contextmanager
def consuming(url: str, *names: str, kombus: bool = False, no_ack: bool = False, **options: Any) -> Iterator[Any]:
    """Yield a channel that consumes from the queues `names` into `channel.found`."""
    made = kombu.Connection if kombus else ConsumerConnection
    with made(url, transport_options={"visibility_timeout": 3600, **options}) as connection:
        channel = connection.channel()
        channel.found = []
        queues = [Queue(name, Exchange("", "direct"), name, channel=channel) for name in names or ("jobs",)]
        consumer = Consumer(channel, queues, on_message=channel.found.append, accept=["json"], no_ack=no_ack)
        consumer.consume()
        channel.consumer = consumer
        yield channel


def drain(channel: Any, count: int = 1, seconds: float = 30.0) -> list[Any]:
    """Wait until `channel` has received `count` messages, and return them."""
    until(lambda: drained(channel, count), seconds, f"{count} messages, not {len(channel.found)}")
    return list(channel.found)


def drained(channel: Any, count: int) -> bool:
    """Poll briefly, and return whether `channel` has received `count` messages."""
    try:
        channel.connection.client.drain_events(timeout=0.1)
    except TimeoutError:
        pass
    return len(channel.found) >= count


def breaks(channel: Any, handed: threading.Event, cut: Callable[[], object]) -> None:
    """Call `cut` once the proxy has swallowed a reply, and expect a connection error.

    `cut` runs in another thread, because the channel may be blocked on a partial reply.
    """
    cutting = threading.Thread(target=lambda: handed.wait(30) and cut())
    cutting.start()
    with pytest.raises(channel.connection_errors):
        drain(channel, 1, 40)
    cutting.join()


def publish(url: str, body: Any, queue: str = "jobs", **options: Any) -> None:
    with kombu.Connection(url, transport_options=options.pop("transport", {})) as connection:
        connection.Producer().publish(body, routing_key=queue, **options)


def notes(server: Valkey) -> list[Any]:
    return [json.loads(one) for one in server.client().hvals("unacked")]


def calls(server: Valkey, command: str) -> int:
    return int(server.client().info("commandstats").get(f"cmdstat_{command}", {"calls": 0})["calls"])


def count_empty_fetches(server: Valkey) -> int:
    """Return the number of fetches that found nothing."""
    return calls(server, "exists")


def restricted(server: Valkey, rules: str) -> str:
    """Return the URL of a user restricted by the ACL `rules`."""
    server.client().execute_command("ACL", "SETUSER", "limited", "on", ">limited", "~*", "&*", "+@all", *rules.split())
    return server.url.replace(f":{server.password}@", "limited:limited@")

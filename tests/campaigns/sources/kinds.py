"""A sender for each kind of source. To add a kind, add a class here and its source in `app`."""

from __future__ import annotations

import hmac
import json
import re
import socket
import threading
import time
import zlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from http.client import HTTPConnection, HTTPException
from itertools import groupby
from queue import SimpleQueue
from typing import ClassVar

from kombu import Producer
from redis import Redis

from tests.rigs.raw_messages import Raw, RawBroker
from tests.rigs.servers import Servers


class Sender(ABC):
    """Sends messages, which are redelivered until they are acknowledged."""

    #: The app's broker, `rabbitmq` or `redis`.
    broker: ClassVar[str] = "redis"
    #: Extra arguments for `harness receive`.
    arguments: Sequence[str] = ()
    #: Whether each send gets its own ID, so that duplicates of an unreadable message are separate dead letters.
    assigns_ids: ClassVar[bool] = False

    def __init__(self, servers: Servers) -> None:
        self.url = servers.rabbitmq_url() if self.broker == "rabbitmq" else servers.redis_url()
        self.environment: dict[str, str] = {}

    @abstractmethod
    def send(self, bodies: Sequence[bytes]) -> None:
        """Send the messages in order."""

    @abstractmethod
    def left(self) -> int:
        """Count the unacknowledged messages."""

    @abstractmethod
    def close(self) -> None: ...


class Queue(Sender):
    """A queue of the app's broker: a Redis list."""

    #: Whether the queue is on a different broker than the app's.
    elsewhere: ClassVar[bool] = False

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self._servers = servers
        self.source_url = self.url
        if self.elsewhere:
            self.url, self.environment = servers.redis_url(), {"SOURCE_URL": self.source_url}
        self.raw_broker = RawBroker(self.source_url, "suite")
        self.raw_broker.send(Raw(b"declares the queue"))
        self.raw_broker.take()
        self._producer = Producer(self.raw_broker.channel, routing_key="suite")

    def send(self, bodies: Sequence[bytes]) -> None:
        for body in bodies:
            self._producer.publish(body, content_type="application/json", content_encoding="utf-8")

    def left(self) -> int:
        return self.raw_broker.left()

    def close(self) -> None:
        self.raw_broker.close()


class RabbitQueue(Queue):
    """A RabbitMQ queue. `left` omits the messages that a running receiver holds."""

    broker = "rabbitmq"

    def close(self) -> None:
        super().close()
        self._servers.close_rabbitmq_url(self.source_url)


class QueueElsewhere(Queue):
    """A Redis list outside the app's broker."""

    elsewhere = True


class RabbitQueueElsewhere(RabbitQueue):
    """A RabbitMQ queue for an app whose broker is Redis."""

    elsewhere = True


class Stream(Sender):
    """A Redis stream that a consumer group reads."""

    assigns_ids = True

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        self.client = Redis.from_url(self.url)

    def send(self, bodies: Sequence[bytes]) -> None:
        pipeline = self.client.pipeline(transaction=False)
        for body in bodies:
            pipeline.xadd("suite", {"body": body})
        pipeline.execute()

    def left(self) -> int:
        if not self.client.exists("suite"):
            return 0
        for group in self.client.xinfo_groups("suite"):
            lag = group["lag"]
            return int(group["pending"]) + (1 if lag is None else int(lag))
        return int(self.client.xlen("suite"))

    def close(self) -> None:
        self.client.close()


class Webhooks(Sender):
    """Signed requests, retried until they succeed as providers do. Those with one key are sent sequentially."""

    senders = 8

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.arguments = ("--http", "--port", str(self.port))
        self._queues: list[SimpleQueue[bytes | None]] = [SimpleQueue() for _ in range(self.senders)]
        self._left, self._closed = 0, False
        self._lock = threading.Lock()
        self._threads = [threading.Thread(target=self._deliver, args=(one,)) for one in self._queues]
        for thread in self._threads:
            thread.start()

    def send(self, bodies: Sequence[bytes]) -> None:
        with self._lock:
            self._left += len(bodies)
        for body in bodies:
            found = re.search(rb'"key": "([^"]+)"', body)
            self._queues[zlib.crc32(found[1] if found else body) % self.senders].put(body)

    def left(self) -> int:
        return self._left

    def close(self) -> None:
        self._closed = True
        for one in self._queues:
            one.put(None)
        for thread in self._threads:
            thread.join()

    def _deliver(self, bodies: SimpleQueue[bytes | None]) -> None:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=15)
        while (body := bodies.get()) is not None:
            while not self._closed and not self._accepts(connection, body):
                time.sleep(0.1)
            with self._lock:
                self._left -= 1
        connection.close()

    @staticmethod
    def _accepts(connection: HTTPConnection, body: bytes) -> bool:
        signature = hmac.new(b"secret", body, "sha256").hexdigest()
        headers = {"Content-Type": "application/json", "X-Hub-Signature-256": f"sha256={signature}"}
        try:
            connection.request("POST", "/suite", body, headers)
            answer = connection.getresponse()
            answer.read()
            return answer.status == 200
        except OSError, HTTPException:
            connection.close()
            return False


class PubSub(Sender):
    """A subscription on the mock Pub/Sub server."""

    assigns_ids = True

    def __init__(self, servers: Servers) -> None:
        super().__init__(servers)
        from tests.campaigns.sources.fake_pubsub import FakePubSub  # keeps gRPC out of test collection

        self.server = FakePubSub()
        self.environment = {"PUBSUB_EMULATOR_HOST": self.server.address}

    def send(self, bodies: Sequence[bytes]) -> None:
        for key, run in groupby(bodies, _find_key):  # Pub/Sub orders only the messages that share an ordering key
            self.server.publish([*run], key)

    def left(self) -> int:
        return self.server.left()

    def close(self) -> None:
        self.server.close()


def _find_key(body: bytes) -> str:
    try:
        return json.loads(body).get("key", "")
    except ValueError:  # an unreadable message
        return ""


KINDS: dict[str, type[Sender]] = {
    "rabbitmq": RabbitQueue,
    "redis": Queue,
    "rabbitmq-url": RabbitQueueElsewhere,
    "redis-url": QueueElsewhere,
    "redis-stream": Stream,
    "http": Webhooks,
    "pubsub": PubSub,
}

"""Ingest from Google Pub/Sub by streaming pull.

Google's client pulls and extends leases in its own threads. During a long database outage, all messages are nacked and
pulling stops.
"""

import queue
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from harness.arguments.message import Message
from harness.brokers.messages import ORDERING_KEY, BrokerMessage
from harness.core.errors import ConfigError, HarnessError, UsageError
from harness.features.sources.subscription import (
    MAX_HELD_BYTES,
    HeldMessage,
    Origin,
    Source,
    Subscription,
    read_message,
    remaining_bytes,
    worker_name,
)
from harness.runtime import Runtime

#: The maximum seconds to hold a message, and to extend its lease.
MAX_HOLD = 60.0
MAX_LEASE = 600
#: Seconds allowed for flushing acknowledgements on close.
CLOSE_TIMEOUT = 10.0
#: Seconds without a message after which the server is probed, and seconds that it may take to answer.
PROBE_EVERY = 15.0
PROBE_TIMEOUT = 5.0
#: Seconds that a new pull must last before it counts as working. The server does not confirm one, but may reject it.
TRIAL = 2.0


@dataclass(frozen=True)
class PubSub(Origin):
    """A Pub/Sub subscription: `harness.source("orders", PubSub("projects/p/subscriptions/orders"), job=…)`.

    The data becomes the body and the attributes become headers. The job inherits the ordering key unless `read` sets
    one. The default job ID is `<Pub/Sub ID>@<source name>`. Google's default credentials are used.

    Args:
        subscription: The full resource name.

    Raises:
        UsageError: The name is not of the form `projects/PROJECT/subscriptions/NAME`.
    """

    protocol = "pubsub"
    assigns_ids = True

    subscription: str

    def __post_init__(self) -> None:
        if not isinstance(self.subscription, str) or not re.fullmatch(
            r"projects/[^/]+/subscriptions/[^/]+", self.subscription
        ):
            raise UsageError(
                f"PubSub({self.subscription!r}): expected the full name, projects/PROJECT/subscriptions/NAME."
            )

    def __str__(self) -> str:
        return f"Pub/Sub {self.subscription}"

    @property
    def reads(self) -> object:
        return "pubsub", self.subscription

    def subscribe(self, harness: Runtime, source: Source) -> Subscription:
        return PubSubSubscription(harness, source, self)


class HeldTooLong(HarnessError):
    """Messages could not be stored in time and must be nacked."""


class PubSubSubscription(Subscription):
    """A streaming pull that feeds an in-process queue."""

    def __init__(self, harness: Runtime, source: Source, origin: PubSub) -> None:
        self.source = source
        self.origin = origin
        self.batch = harness.settings.receive_batch
        self.worker = worker_name()
        self.client: Any = None
        self._pull: Any = None
        self._heard_at = 0.0
        self._waiting: queue.SimpleQueue[Any] = queue.SimpleQueue()

    @property
    def ready(self) -> Sequence[Source]:
        return () if self._pull is None or self._pull.done() else (self.source,)

    def open(self) -> None:
        try:
            from google.cloud import pubsub_v1  # optional dependency
        except ImportError as error:
            raise ConfigError(
                "Pub/Sub requires Google's client library: pip install 'google-cloud-pubsub>=2.18'"
            ) from error
        self._waiting = queue.SimpleQueue()
        self.client = pubsub_v1.SubscriberClient()
        self._probe()
        limits = pubsub_v1.types.FlowControl(
            max_messages=self.batch,
            max_bytes=MAX_HELD_BYTES // 2,  # the client keeps its own copy
            max_lease_duration=MAX_LEASE,
            max_duration_per_lease_extension=60,
        )
        self._pull = self.client.subscribe(self.origin.subscription, self._waiting.put, flow_control=limits)
        end = time.monotonic() + TRIAL
        while self._waiting.empty() and time.monotonic() < end:
            with suppress(TimeoutError):
                self._pull.result(0.05)  # raises a rejection

    def _probe(self) -> None:
        """Raise unless the server answers. The client reconnects a streaming pull for ever, and silently.

        An acknowledgement of no messages changes nothing, and needs only the permission to consume.
        """
        from google.api_core.exceptions import InvalidArgument

        with suppress(InvalidArgument):
            self.client.acknowledge(
                subscription=self.origin.subscription, ack_ids=[], retry=None, timeout=PROBE_TIMEOUT
            )
        self._heard_at = time.monotonic()

    def read(self, held: Sequence[HeldMessage], wait: float) -> Sequence[HeldMessage]:
        if self._pull.done():
            self._pull.result()  # raises the cause
            raise HeldTooLong("the streaming pull has ended")
        if held and time.monotonic() - min(one.handle[1] for one in held) > MAX_HOLD:
            raise HeldTooLong(f"{len(held)} messages could not be stored for {MAX_HOLD:g} s and are returned")
        if time.monotonic() - self._heard_at > PROBE_EVERY:
            self._probe()
        found: list[HeldMessage] = []
        if remaining_bytes(held) <= 0 or len(held) >= self.batch:
            time.sleep(wait)
            return found
        with suppress(queue.Empty):
            found.append(self._hold(self._waiting.get(timeout=wait)))
            while len(held) + len(found) < self.batch and remaining_bytes([*held, *found]) > 0:
                found.append(self._hold(self._waiting.get_nowait()))
        if found:
            self._heard_at = time.monotonic()
        return found

    def acknowledge(self, messages: Sequence[HeldMessage]) -> None:
        for held in messages:
            held.handle[0].ack()

    def requeue(self, messages: Sequence[HeldMessage]) -> None:
        for held in messages:
            held.handle[0].nack()

    def close(self) -> None:
        pull, self._pull = self._pull, None
        client, self.client = self.client, None
        with suppress(queue.Empty):
            while True:
                self._waiting.get_nowait().nack()
        if pull is not None:
            with suppress(Exception):  # a failed pull raises its error again, and the client has yet to be closed
                pull.cancel()
                pull.result(CLOSE_TIMEOUT)
        if client is not None:
            with suppress(Exception):  # the client is dropped anyway
                client.close()

    def _hold(self, message: Any) -> HeldMessage:
        properties: dict[str, Any] = {
            "message_id": message.message_id,
            "timestamp": int(message.publish_time.timestamp()),
        }
        if message.delivery_attempt:
            properties["delivery_attempt"] = message.delivery_attempt
        headers = dict(message.attributes)
        if message.ordering_key:
            headers[ORDERING_KEY] = message.ordering_key  # headers survive a replay, but not all properties do
        kind = headers.get("content-type") or headers.get("Content-Type") or "application/json"
        exact = Message(bytes(message.data), kind, "utf-8", headers, properties, self.source.queue.name)
        received = BrokerMessage(exact, redelivered=False, worker=self.worker)
        return HeldMessage(self.source, (message, time.monotonic()), received, read_message(self.source, received))

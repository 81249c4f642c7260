"""What a kind of source has to do: read messages, acknowledge them, hand them back.

`Source` is one declared source. Its `Origin` says where the messages come from, where that is no queue of the app's
broker. While a receiver takes them in, a `Subscription` is open. A new kind of source is one module with an origin and
a subscription; all the rest (`intake`, `receiver`) is the same for all kinds.
"""

from __future__ import annotations

import hashlib
import os
import platform
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeVar

from kombu import Queue

from harness.brokers.compression import unpack
from harness.brokers.messages import CONSUMER, GENERATION, LARGEST, ORDERING_KEY, BrokerMessage, id_of
from harness.core.errors import ContentNotStored, UsageError
from harness.core.failure import Failure, Kind
from harness.core.message import Message, job_key
from harness.core.outcome import JobEvent
from harness.core.validation import Signature
from harness.delivery.types import Delivery, JobSpec
from harness.jobs.task import JobTask
from harness.runtime import Runtime
from harness.sources.incoming import Incoming, incoming_entry
from harness.sources.readers import Delivered, Unfit, Unreadable
from harness.store.enqueue import Entry
from harness.store.inbox import Arrival

Reader = Callable[[Delivered], Incoming]
#: Bytes of bodies in hand at which a receiver takes no more.
HEAVY = 16 * 1024 * 1024
#: Seconds for which nobody asks the store of attached contents again after it has failed: each try may take its time.
STORE_PAUSE = 5.0
OriginKind = TypeVar("OriginKind", bound="Origin")


def worker_name() -> str:
    """This process, as dead letters name it."""
    return f"receive-{os.getpid()}@{platform.node()}"


@dataclass(frozen=True)
class Source:
    """One source of one app. `broker_queue` is the queue that it reads, None where it has another `origin`."""

    name: str
    job: JobTask = field(repr=False)
    read: Reader = field(repr=False)
    broker_queue: Queue | None = field(default=None, repr=False)
    declare: bool = True
    origin: Origin | None = None

    @cached_property
    def queue(self) -> Queue:
        """The queue of the app's broker to which its dead letters are replayed: the one that it reads, if it does."""
        if self.broker_queue is not None:
            return self.broker_queue
        name = f"{self.job.spec.service}.receive.{self.name}"
        return Queue(name, routing_key=name, durable=True)

    @property
    def reads(self) -> object:
        """What it reads. Two sources that read the same would each get a part of the messages."""
        return ("queue", None, self.queue.name) if self.origin is None else self.origin.reads

    @property
    def place(self) -> str:
        """Where its messages come from, for the log."""
        return f"queue {self.queue.name}" if self.origin is None else str(self.origin)

    def origin_of(self, kind: type[OriginKind]) -> OriginKind | None:
        """Its origin, if that is of this kind, also where that holds dead letters of a broker."""
        return self.carrier if isinstance(self.carrier, kind) else None

    @property
    def carrier(self) -> Origin | None:
        """The origin that delivers its messages, looking through a `DeadLetterQueue`."""
        found = getattr(self.origin, "holder", self.origin)
        return found if isinstance(found, Origin) else None

    @property
    def spec(self) -> JobSpec:
        """To whom the fence and the dead letter of an unreadable message belong: the source, not its job."""
        job = self.job.spec
        no_parameters = Signature.of(lambda: None, {})
        return JobSpec(job.service, job.task, f"{job.service}/receive:{self.name}", no_parameters)

    def arguments(self, message: Message) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the `(args, kwargs)` that replaying one of this source's dead letters would give its job."""
        return (), _read_incoming(self, message, self.queue.name).arguments


class Backlog(NamedTuple):
    """How many messages wait to be taken in, and for how many seconds the oldest has; None: the server doesn't say.

    `is_trouble`: no message should be there for long. Then the time is counted from when one was first seen.
    """

    messages: int
    age: float | None = None
    is_trouble: bool = False


class Origin(ABC):
    """Where the messages of a source come from: `harness.source("orders", RedisStream(…), job=…)`.

    Its text (`str`) names the place in the log, without a password.
    """

    #: Do its receivers take over what others have left, and count that?
    reclaims = False
    #: Passed to readers as `Delivered.protocol`.
    protocol = ""
    #: The server assigns `message_id`, which is then unique only within one topic or stream.
    assigns_ids = False

    @property
    def resend_window(self) -> float:
        """Seconds during which the sender may repeat a message, or 0 if unknown."""
        return 0.0

    def is_resend(self, source: Source, message: Message, known: bytes) -> bool:
        """Return whether `message` differs only in delivery metadata from the one with the digest `known`."""
        return False

    @property
    def reads(self) -> object:
        """What it reads, see `Source.reads`."""
        return self

    @abstractmethod
    def subscribe(self, harness: Runtime, source: Source) -> Subscription | None:
        """What a receiver reads; None where messages come in by another way. Opens no connection yet."""

    def backlog(self, harness: Runtime) -> Backlog | None:
        """What waits there; None where the server does not say. Raises what the connection raises."""
        return None


@dataclass(frozen=True, slots=True)
class NotReadYet:
    """A message with large arguments, which the store of attached contents does not take now.

    `again` reads it once more.
    """

    why: str
    again: Callable[[], Entry | Failure | NotReadYet]


@dataclass(eq=False)
class HeldMessage:
    """A message in hand. `content` is the job that it becomes, or why it can't become one."""

    source: Source
    handle: Any
    """By what its subscription acknowledges it."""
    received: BrokerMessage
    content: Entry | Failure | NotReadYet
    failures: int = 0
    not_before: float = 0.0
    """The monotonic time of the next try."""
    event: JobEvent | None = None
    """What has become of it; None until that is committed."""
    delivery: Delivery | None = None
    """The delivery of a job, where that owns its dead letter, and not the source."""
    meant: Entry | None = None
    """The job that it would have become, if its broker had not given it up. If that is known, nobody needs the rest."""
    letter_id: str = ""
    """The id of its dead letter, where the message's own changes each time that it comes."""

    @property
    def job_id(self) -> str:
        """The id of the job that it becomes; "" where it can't be read."""
        return self.content.arrival.job_id if isinstance(self.content, Entry) else ""

    @property
    def is_replay(self) -> bool:
        """Does it come from the relay, as the replay of a dead letter of this source?"""
        marks = self.received.marks
        return GENERATION in marks and marks.get(CONSUMER) == self.source.spec.consumer

    def source_arrival(self) -> Arrival:
        """The message as a job of the source itself: to that belong its dead letter, and the replay of one."""
        spec, message = self.source.spec, self.received.message
        own_id = self.letter_id or message.properties.get("message_id")
        job_id = id_of(self.received) if self.is_replay else job_key(own_id, message.body)
        correlation = message.properties.get("correlation_id")
        return Arrival(
            service=spec.service,
            consumer=spec.consumer,
            task=spec.task,
            job_id=job_id,
            message=message,
            digest=hashlib.sha256(message.body).digest(),
            tenant=self.meant.arrival.tenant if self.meant else None,
            correlation_id=job_key(correlation, b"") if isinstance(correlation, str) and correlation else job_id,
        )


class Subscription(ABC):
    """An open way for messages to come in. One thread uses it, and begins with `open`, also after any error."""

    #: Are messages kept in hand while PostgreSQL is away? Else they are handed back at once.
    holds = True

    @property
    @abstractmethod
    def ready(self) -> Sequence[Source]:
        """The sources that it takes messages of now."""

    @abstractmethod
    def open(self) -> None:
        """Connect. What it raises is logged, and it is tried again."""

    @abstractmethod
    def read(self, held: Sequence[HeldMessage], wait: float) -> Sequence[HeldMessage]:
        """New messages, after at most `wait` seconds. `held` are those in hand: none of them is returned again."""

    @abstractmethod
    def acknowledge(self, messages: Sequence[HeldMessage]) -> None:
        """Have the sender forget these messages: what has become of them is committed."""

    def hand_back(self, messages: Sequence[HeldMessage]) -> None:  # noqa: B027
        """Have these messages come again. By default they do so by themselves when the connection is closed."""

    def end(self) -> None:  # noqa: B027
        """Take no more. What is in hand can still be acknowledged."""

    @abstractmethod
    def close(self) -> None:
        """Disconnect. Raises nothing."""


def room_beside(held: Iterable[HeldMessage]) -> int:
    """How many bytes of bodies may still be taken."""
    return HEAVY - sum(len(one.received.message.body) for one in held)


@dataclass
class _Store:
    """What this process knows of the store of attached contents."""

    away_until: float = 0.0
    why: str = ""


_store = _Store()


def check_alone(made: Source, others: Iterable[Source]) -> None:
    """Raise UsageError if one of the others reads the same."""
    for other in others:
        if other.reads == made.reads:
            raise UsageError(
                f"source {made.name!r}: {made.place} is read by the source {other.name!r} already, and each message "
                "would go to one of the two. Give it one of its own, or one `read` for both."
            )


def read_message(source: Source, received: BrokerMessage, routing_key: str = "") -> Entry | Failure | NotReadYet:
    """The job that a message becomes, or why it can't become one. Never raises for what is in it."""
    try:
        if source.job.spec.signature.store is not None and time.monotonic() < _store.away_until:
            return NotReadYet(_store.why, lambda: read_message(source, received, routing_key))
        return _read(source, received, routing_key)
    except ContentNotStored as error:
        _store.away_until, _store.why = time.monotonic() + STORE_PAUSE, str(error)
        return NotReadYet(_store.why, lambda: read_message(source, received, routing_key))
    except Unfit as error:
        return Failure(Kind.invalid, "Unfit", str(error), fingerprint=f"{source.name}:unfit")
    except Unreadable as error:
        return unreadable(source, str(error))
    except Exception as error:
        kind = type(error).__name__
        text = f"{kind} while it was read or written as a job: {error}"
        return Failure(Kind.undecodable, kind, text, fingerprint=f"{source.name}:{kind}")


def unreadable(source: Source, why: str) -> Failure:
    """Why a message can't be read."""
    return Failure(Kind.undecodable, "Unreadable", why, fingerprint=f"{source.name}:unreadable")


def _read(source: Source, received: BrokerMessage, routing_key: str) -> Entry:
    message, origin = received.message, source.carrier
    incoming = _read_incoming(source, message, routing_key)
    if origin is None:
        return incoming_entry(source.job, incoming, source.name, kombu_types=True)
    if origin.assigns_ids and job_key(incoming.id, b"") == job_key(message.properties.get("message_id"), b""):
        incoming = replace(incoming, id=f"{incoming.id}@{source.name}", former=incoming)
    entry = incoming_entry(source.job, incoming, source.name, kombu_types=origin.protocol != "http")
    return replace(entry, is_resend=partial(origin.is_resend, source, message))


def _read_incoming(source: Source, exact: Message, routing_key: str) -> Incoming:
    body = exact.body
    if len(body) > LARGEST:
        raise Unreadable(f"its body has {len(body):,} bytes; up to {LARGEST:,} are read")
    if compression := exact.headers.get("compression"):
        body = unpack(body, compression)
    incoming = source.read(
        Delivered(
            body=body,
            headers=exact.headers,
            properties=exact.properties,
            content_type=exact.content_type,
            content_encoding=exact.content_encoding,
            routing_key=routing_key,
            queue=exact.queue,
            protocol=source.carrier.protocol if source.carrier else "",
        )
    )
    if not isinstance(incoming, Incoming) or not isinstance(incoming.id, str) or not incoming.id:
        raise Unfit(f"the read= of source {source.name!r} returned no Incoming with an id")
    if incoming.ordering_key is None and (key := exact.headers.get(ORDERING_KEY)):  # Pub/Sub's
        incoming = replace(incoming, ordering_key=str(key))
    return incoming

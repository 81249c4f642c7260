"""A Celery message as the harness sees it: its exact bytes, the headers that the relay adds, its arguments.

`broker_message` reads one from kombu, `delivery_of` makes the delivery of a job of it. `ExactMessage` and `NotesQueue`
have kombu keep what that takes: the bytes that were sent and the queue.
"""

import base64
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from celery import Celery
from celery.utils.time import maybe_iso8601
from kombu.serialization import loads, prepare_accept_content

from harness.brokers import compression as limits
from harness.brokers.compression import unpack
from harness.core.message import Message, job_key
from harness.core.text import bounded, uuid7_time
from harness.delivery.types import Delivery
from harness.store.inbox import Arrival

# Headers of a job's message.
CORRELATION = "harness_correlation_id"
ORDERING_KEY = "harness_ordering_key"
SENT_AT = "harness_sent_at"
TENANT = "harness_tenant"
#: The source that took the message in.
SOURCE = "harness_source"

# Headers that the relay adds for one dispatch. They are no part of the message that is kept.
CONSUMER = "harness_consumer"
GENERATION = "harness_generation"
DISPATCH = "harness_dispatch"
#: Which of the message's own times are over and no longer hold: "eta", "expires" or both.
IGNORES = "harness_ignores"
#: The job's id, where the message itself has another one: a conflict's.
JOB_ID = "harness_job_id"
#: On the first attempt of a replay: the dead letter that it replays.
REPLAY = "harness_replay"
#: The ordering key, if the job has a position in its order.
ORDERED = "harness_ordered"
#: Only so many such jobs may be in flight: the end of this one makes room for another.
CAPPED = "harness_capped"
#: The message's own eta, which is over: other workers would wait for it, and handlers may ask for it.
ETA = "harness_eta"
#: The last run was cut off, or its handler has handed the job back: `redelivered`, as it comes from a broker.
HANDED_BACK = "harness_handed_back"
RELAY_HEADERS = (CONSUMER, GENERATION, IGNORES, DISPATCH, REPLAY, ORDERED, JOB_ID, CAPPED, ETA, HANDED_BACK)

#: Never in a message: the claim that this delivery may take over, which the worker's parent tells its child.
CLAIM = "harness_claim"
#: Never in a message either: its job is paused.
PAUSED = "harness_paused"
#: The task name of a message that has none that can be read.
NO_TASK = "?"
#: Bytes. What RabbitMQ takes of a body that is not compressed, by default (`max_message_size`, 3.8 to 3.13).
LARGEST = 128 * 1024 * 1024

_DELIVERY_HEADERS = frozenset((*RELAY_HEADERS, "redelivered"))
_DELIVERY_PROPERTIES = frozenset(("delivery_info", "delivery_tag", "body_encoding"))
#: Of a time as `JobTask` writes it, which Python reads faster than Celery reads any other.
_TIME_LENGTH = len("2026-01-01T00:00:00.000+00:00")
#: Every time zone can show it.
_LATEST = datetime(9999, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class BrokerMessage:
    """A message as it goes from the worker's parent to a child: plain values, cheap to pickle.

    `marks` are the relay's headers. `head` is what the body of a protocol 1 message says in place of the headers.
    """

    message: Message
    redelivered: bool
    worker: str = ""
    revoked: str | None = None
    marks: dict[str, str] = field(default_factory=dict)
    head: dict[str, Any] = field(default_factory=dict)

    def __reduce__(self) -> tuple[Any, ...]:
        # A dataclass with slots is pickled field by field in Python, which every job would pay for twice.
        m = self.message
        message = (m.body, m.content_type, m.content_encoding, m.headers, m.properties, m.queue)
        return _unpickled, (message, self.redelivered, self.worker, self.revoked, self.marks, self.head)

    def header(self, name: str) -> Any:
        """The value of Celery's header `name`, or None; of a protocol 1 message it is in the body."""
        return self.head[name] if name in self.head else self.message.headers.get(name)

    def with_plain_headers(self) -> "BrokerMessage":
        """The same message with headers and properties as one text, if PostgreSQL or pickle refuses their values."""
        message = self.message
        headers = {name: message.headers[name] for name in ("task", "id") if isinstance(message.headers.get(name), str)}
        try:
            text = bounded(repr((message.headers, message.properties)), 10_000)
        except Exception as error:
            text = f"headers can't be shown: {error!r}"
        return replace(self, head={}, message=replace(message, headers={**headers, "harness_raw": text}, properties={}))


def _unpickled(message: tuple[Any, ...], *rest: Any) -> BrokerMessage:
    return BrokerMessage(Message(*message), *rest)


def broker_message(
    message: Any, queue: str, worker: str, *, revoked: str | None = None, head: Mapping[str, Any] | None = None
) -> BrokerMessage:
    """Read a kombu message; never raises for what is in it."""
    headers = message.headers if isinstance(message.headers, dict) else {"harness_raw": repr(message.headers)}
    info = message.delivery_info if isinstance(message.delivery_info, dict) else {}
    properties = message.properties if isinstance(message.properties, dict) else {}
    body = getattr(message, "raw_body", None)
    marked = not _DELIVERY_HEADERS.isdisjoint(headers)
    exact = Message(
        body=as_bytes(message.body if body is None else body),
        content_type=text_of(message.content_type),
        content_encoding=text_of(message.content_encoding),
        headers=_without_marks(headers) if marked else headers,
        properties={key: value for key, value in properties.items() if key not in _DELIVERY_PROPERTIES},
        queue=bounded(queue, 255),
    )
    marks = {key: str(headers[key]) for key in RELAY_HEADERS if key in headers} if marked else {}
    redelivered = bool(info.get("redelivered") or headers.get("redelivered"))
    head = {key: head[key] for key in ("id", "task", "eta", "expires") if key in head} if head else {}
    return BrokerMessage(exact, redelivered, worker, revoked, marks, head)


def _without_marks(headers: dict[Any, Any]) -> dict[Any, Any]:
    """The message's own headers. Redis-protocol transports add `redelivered: True` to what they deliver again."""
    return {
        key: value
        for key, value in headers.items()
        if key not in RELAY_HEADERS and not (key == "redelivered" and value is True)
    }


def delivery_of(
    received: BrokerMessage, service: str, consumer: str | None = None, digest: bytes | None = None
) -> Delivery:
    """The delivery that a message is. `digest`: that of its arguments.

    Marks that can't be read count as none: the fence decides all the same.
    """
    headers, marks = received.message.headers, received.marks
    from_relay = GENERATION in marks
    task, raw_id = received.header("task"), received.header("id")
    task = bounded(task, 255) if isinstance(task, str) and task else NO_TASK
    job_id = id_of(received)
    unknown = f"{service}/{task}"
    if from_relay and marks.get(CONSUMER) == unknown:
        # The relay's row was written by a worker that did not know the task; no other name is taken from a message.
        consumer = unknown
    ignored = marks.get(IGNORES, "").split() if from_relay else []
    priority = received.message.properties.get("priority")
    arrival = Arrival(
        service=service,
        consumer=consumer or unknown,
        task=task,
        job_id=job_id,
        message=received.message,
        digest=digest,
        ordering_key=text_of(headers.get(ORDERING_KEY)) or marks.get(ORDERED),
        tenant=text_of(headers.get(TENANT)),
        priority=priority if type(priority) is int and -32_768 <= priority <= 32_767 else 0,
        correlation_id=correlation_of(headers, received.message.properties, job_id),
    )
    return Delivery(
        arrival=arrival,
        generation=_number(marks.get(GENERATION)),
        dispatches=_number(marks.get(DISPATCH)) or 0,
        ordered=marks.get(ORDERED) if from_relay else None,
        capped=CAPPED in marks and from_relay,
        redelivered=received.redelivered,
        eta=None if "eta" in ignored else moment(received.header("eta")),
        expires=None if "expires" in ignored else moment(received.header("expires")),
        sent_at=moment(headers.get(SENT_AT)) or (uuid7_time(raw_id) if isinstance(raw_id, str) else None),
        revoked=received.revoked,
        worker=received.worker,
        claim=marks.get(CLAIM) if marks else None,
        paused=PAUSED in marks,
        relay_consumer=marks.get(CONSUMER),
    )


def id_of(received: BrokerMessage) -> str:
    """The id of a message's job: the relay's, else the message's own, else the digest of its body."""
    relays = received.marks.get(JOB_ID) if GENERATION in received.marks else None
    return job_key(relays or received.header("id"), received.message.body)


def moment(value: Any) -> datetime | None:
    """An aware time from an ISO 8601 header, None for none or nonsense; at the latest one that every zone can show."""
    if not isinstance(value, (str, datetime)) or not value:
        return None
    try:
        plain = isinstance(value, str) and len(value) == _TIME_LENGTH and value[10] == "T" and value.endswith("+00:00")
        read: datetime = datetime.fromisoformat(str(value)) if plain else maybe_iso8601(value)
        return min(read if read.tzinfo else read.replace(tzinfo=UTC), _LATEST)
    except (ValueError, TypeError, OverflowError, AttributeError):
        return None


def as_bytes(body: Any) -> bytes:
    """A body that a library gives as text, as bytes or not at all."""
    if isinstance(body, str):
        return body.encode("utf-8", "surrogatepass")
    return b"" if body is None else bytes(body)


def correlation_of(headers: Mapping[str, Any], properties: Mapping[str, Any], job_id: str) -> str:
    """The correlation id that a message carries, else the job's own id."""
    # Celery's `correlation_id` is the task's own id, which does not say what the job belongs to.
    for value in (headers.get(CORRELATION), properties.get("correlation_id"), headers.get("root_id")):
        text = text_of(value)
        if text and text != job_id:
            return text
    return job_id


def text_of(value: Any) -> str | None:
    """A header that is a text, of at most 1000 bytes; None for any other."""
    return bounded(value, 1000) if isinstance(value, str) else None


def _number(value: str | None) -> int | None:
    return int(value) if value is not None and value.isascii() and value.isdigit() and len(value) < 19 else None


# -- which broker ------------------------------------------------------------------------------------------------------


def is_redis(conf: Any) -> bool:
    """Do workers read from a broker of the Redis protocol?"""
    return is_redis_url(conf.broker_read_url or conf.broker_url)


def is_redis_url(url: Any) -> bool:
    """Does a broker of the Redis protocol have this URL?"""
    return _scheme(url) in ("redis", "rediss", "valkey", "valkeys", "sentinel")


def is_amqp(conf: Any) -> bool:
    """Are messages sent to a broker of AMQP?"""
    return _scheme(conf.broker_write_url or conf.broker_url) in ("amqp", "amqps", "pyamqp")


def _scheme(url: Any) -> str:
    """Of one URL, of several in one text, or of a list: several are those of one broker, and have the same scheme."""
    first = url[0] if isinstance(url, (list, tuple)) and url else url
    # Without a URL Celery takes amqp://.
    return str(first or "amqp").strip().partition(":")[0].partition("+")[0].lower()


# -- the body ----------------------------------------------------------------------------------------------------------


def arguments_of(app: Celery, message: Message) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """`(args, kwargs)` of a message in either of Celery's protocols. Raises whatever is wrong with it."""
    payload = payload_of(message, prepare_accept_content(app.conf.accept_content))
    if isinstance(payload, Mapping):
        return payload.get("args") or (), payload.get("kwargs") or {}
    args, kwargs, *_ = payload
    return args, kwargs


def payload_of(message: Message, accept: Any) -> Any:
    """The decoded body, where its content type is one of `accept` (content types, not the names of serialisers).

    Raises whatever is wrong with it.
    """
    body: Any = message.body
    if compression := message.headers.get("compression"):
        body = unpack(body, compression)
    body = _decoded(body, message.content_encoding)
    return loads(body, message.content_type, message.content_encoding, accept=accept)


def unpacked_body(message: Message) -> bytes:
    """The body without its compression; as it is where that can't be undone."""
    try:
        return unpack(message.body, message.headers["compression"], max(LARGEST, limits.max_decoded_bytes))
    except Exception:
        return message.body


def _decoded(body: bytes, encoding: Any) -> str | bytes:
    """The text of a body whose content encoding names one, else the body: as py-amqp reads it, for every broker."""
    if not isinstance(encoding, str):
        return body
    try:
        return body.decode(encoding)
    except (LookupError, ValueError):
        return body


# -- for subclasses of kombu's -----------------------------------------------------------------------------------------


class ExactMessage:
    """Goes before one of kombu's classes of messages; `raw_body` has the bytes that were sent.

    py-amqp turns a body into text by its content encoding, and not every encoding leads back to the same bytes. kombu
    unpacks a compressed body to any size. Both do so while they read the message, in the worker's parent.
    """

    body: Any
    headers: Any
    content_encoding: Any
    errors: list[Any]
    properties: dict[str, Any]
    _raw: dict[str, Any]

    def __init__(self, payload: Any, *args: Any, **kwargs: Any) -> None:
        self.raw_body = _sent_body(payload)
        compression = _hide_compression(payload)
        super().__init__(payload, *args, **kwargs)  # type: ignore[call-arg]
        if compression:
            self.headers["compression"] = compression
            if not self.errors:
                try:
                    self.body = unpack(self.body, compression)
                except Exception:
                    self.errors.append(sys.exc_info())  # as kombu does with what is wrong with a message
        if isinstance(self.body, bytes) and not self.errors:
            self.body = _decoded(self.body, self.content_encoding)

    def serializable(self) -> Any:
        """What a virtual transport puts back into the queue for a message that is handed back."""
        return self._raw | {"properties": self.properties}


def _hide_compression(raw: Any) -> Any:
    """Take the name of the compression out of the headers, in place, so that kombu does not unpack; returns it."""
    headers = raw.get("headers") if isinstance(raw, dict) else raw.properties.get("application_headers")
    if not isinstance(headers, dict) or not (compression := headers.get("compression")):
        return None
    headers["compression"] = None
    return compression


def _sent_body(raw: Any) -> bytes:
    """The body as it was sent: an AMQP message's own, or the base64 text of a virtual transport's envelope."""
    if not isinstance(raw, dict):
        return as_bytes(raw.body)
    body = raw.get("body") or ""
    if (raw.get("properties") or {}).get("body_encoding") == "base64":
        return base64.b64decode(body)
    return as_bytes(body)


class NotesQueue:
    """Goes before one of kombu's classes of channels: each message that it delivers has its queue noted on it.

    No broker's message names it, and a routing key is no queue where an exchange copies by pattern, or to all.
    """

    def basic_consume(self, queue: str, *args: Any, **kwargs: Any) -> Any:
        """kombu's, with the queue noted before its callback is called."""
        callback = kwargs.get("callback")
        if callback is not None:

            def deliver(message: Any) -> Any:
                message.harness_queue = queue
                return callback(message)

            kwargs["callback"] = deliver
        consume: Callable[..., Any] = super().basic_consume  # type: ignore[misc]
        return consume(queue, *args, **kwargs)


def noted_queue(message: Any) -> str | None:
    """The queue that the message came from, where that was noted."""
    queue: str | None = getattr(message, "harness_queue", None)
    return queue

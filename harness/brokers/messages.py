"""Convert kombu messages to deliveries, preserving their exact bytes and their queue."""

import base64
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from celery import Celery
from celery.utils.time import maybe_iso8601
from kombu.serialization import loads, prepare_accept_content, registry
from kombu.utils.json import loads as load_json

from harness.arguments import marks
from harness.arguments.message import Message, job_key
from harness.brokers import compression as limits
from harness.brokers.compression import unpack
from harness.brokers.postgresql import LOWEST_FIRST, get_priority_order, is_postgresql
from harness.core.durations import clamp_time
from harness.core.ids import uuid7_time
from harness.core.job_ids import CONVERTED_ID, normalize_id
from harness.core.senders import parse_names
from harness.core.text import bounded
lazy from harness.delivery.types import Delivery  # both load SQLAlchemy
lazy from harness.store.inbox import Arrival

# Headers of a job's message.
CORRELATION = "harness_correlation_id"
ORDERING_KEY = "harness_ordering_key"
SENT_AT = "harness_sent_at"
#: The names of the transactions in which the sender had uncommitted writes: see `harness.core.senders`.
SENT_IN = "harness_sent_in"
TENANT = "harness_tenant"
#: On a plain task: the Unix time at which this very message was sent. Unlike `SENT_AT`, it decides nothing.
QUEUED_AT = "harness_queued_at"
#: The source that ingested the message.
SOURCE = "harness_source"
#: On a plain task that has waited its turn under a pause: the run to which that applies. A retry copies the headers.
RELEASED = "harness_released"
#: On a row of `harness://` whose task was revoked while it waited. The consumer removes it.
REVOKED = "harness_revoked"
#: A property on `harness://`: the exchange and routing key by which the message reached its queue.
SENT_TO = "harness_sent_to"

# Headers that the relay adds to one dispatch. They are not stored.
CONSUMER = "harness_consumer"
GENERATION = "harness_generation"
DISPATCH = "harness_dispatch"
#: The message's time constraints that no longer apply: "eta", "expires" or both.
IGNORES = "harness_ignores"
#: The job ID if it differs from the message's, as for a conflict.
JOB_ID = "harness_job_id"
#: On the first attempt of a replay: the dead letter that it replays.
REPLAY = "harness_replay"
#: The ordering key, if the job has a position in its order.
ORDERED = "harness_ordered"
#: The job has a `max_in_flight` limit, so finishing it frees a slot.
CAPPED = "harness_capped"
#: The original, elapsed ETA, which handlers may still read.
ETA = "harness_eta"
#: The last delivery crashed, was requeued or has no outcome, so the handler sees `redelivered`.
HANDED_BACK = "harness_handed_back"
#: When a delayed or retried job became due, since its message does not say.
DUE = "harness_due"
RELAY_HEADERS = (CONSUMER, GENERATION, IGNORES, DISPATCH, REPLAY, ORDERED, JOB_ID, CAPPED, ETA, HANDED_BACK, DUE)

#: Passed only from the worker's main process to a child: the claim that this delivery may take over.
CLAIM = "harness_claim"
#: Passed only to a child: the job is paused.
PAUSED = "harness_paused"
#: Marks the copy of a cancelled job's message that makes a worker call its errbacks.
CANCELLED = "harness_cancelled"
#: Passed only to a child: this worker had another message with the same ID when this one arrived.
COPY = "harness_copy"
#: The placeholder for an unreadable task name.
NO_TASK = "?"
#: The largest body that a source reads, in bytes.
LARGEST = 128 * 1024 * 1024

_JSON = "application/json"
_DECODERS = registry._decoders
_DELIVERY_HEADERS = frozenset((*RELAY_HEADERS, "redelivered"))
#: The properties that a transport adds to one delivery.
DELIVERY_PROPERTIES = frozenset(("delivery_info", "delivery_tag", "body_encoding"))
#: The length of timestamps that `JobTask` writes, which have a fast parsing path.
_TIME_LENGTH = len("2026-01-01T00:00:00.000+00:00")


@dataclass(slots=True)
class BrokerMessage:
    """A message in a form that is cheap to pickle for a child. Treat it as immutable, like `Message`.

    `marks` are the relay's headers. `head` holds the fields that protocol 1 puts in the body.
    """

    message: Message
    redelivered: bool
    worker: str = ""
    revoked: str | None = None
    marks: dict[str, str] = field(default_factory=dict)
    head: dict[str, Any] = field(default_factory=dict)

    def __reduce__(self) -> tuple[Any, ...]:
        # The default for slotted dataclasses pickles each field in Python, which is slow.
        m = self.message
        message = (m.body, m.content_type, m.content_encoding, m.headers, m.properties, m.queue)
        return _unpickled, (message, self.redelivered, self.worker, self.revoked, self.marks, self.head)

    def header(self, name: str) -> Any:
        """Return a Celery header in either protocol, or None."""
        return self.head[name] if name in self.head else self.message.headers.get(name)

    def with_plain_headers(self) -> BrokerMessage:
        """Return a copy with headers and properties flattened to a string, for values that cannot be stored."""
        message = self.message
        headers = {name: message.headers[name] for name in ("task", "id") if isinstance(message.headers.get(name), str)}
        try:
            text = bounded(repr((message.headers, message.properties)), 10_000)
        except Exception as error:
            text = f"headers could not be formatted: {error!r}"
        return replace(self, head={}, message=replace(message, headers={**headers, "harness_raw": text}, properties={}))


def _unpickled(message: tuple[Any, ...], *rest: Any) -> BrokerMessage:
    return BrokerMessage(Message(*message), *rest)


def broker_message(
    message: Any, queue: str, worker: str, *, revoked: str | None = None, head: Mapping[str, Any] | None = None
) -> BrokerMessage:
    """Convert a kombu message. Never raises for its content."""
    headers = message.headers if isinstance(message.headers, dict) else {"harness_raw": repr(message.headers)}
    info = message.delivery_info if isinstance(message.delivery_info, dict) else {}
    properties = message.properties if isinstance(message.properties, dict) else {}
    body = getattr(message, "raw_body", None)
    marked = not _DELIVERY_HEADERS.isdisjoint(headers)
    exact = Message(
        body=as_bytes(message.body if body is None else body),
        content_type=header_string(message.content_type),
        content_encoding=header_string(message.content_encoding),
        headers=_without_marks(headers) if marked else headers,
        properties={key: value for key, value in properties.items() if key not in DELIVERY_PROPERTIES},
        queue=bounded(queue, 255),
    )
    marks = {key: str(headers[key]) for key in RELAY_HEADERS if key in headers} if marked else {}
    redelivered = bool(info.get("redelivered") or headers.get("redelivered"))
    head = {key: head[key] for key in ("id", "task", "eta", "expires") if key in head} if head else {}
    return BrokerMessage(exact, redelivered, worker, revoked, marks, head)


def _without_marks(headers: dict[Any, Any]) -> dict[Any, Any]:
    """Remove the relay's headers and the `redelivered` flag."""
    return {
        key: value
        for key, value in headers.items()
        if key not in RELAY_HEADERS and not (key == "redelivered" and value is True)
    }


def build_delivery(
    received: BrokerMessage, service: str, consumer: str | None = None, digest: bytes | None = None
) -> Delivery:
    """Build the delivery for a message whose arguments have `digest`. Malformed relay headers are ignored."""
    headers = received.message.headers
    marks = received.marks
    from_relay = GENERATION in marks
    fields = headers | received.head
    task, raw_id, eta, expires = map(fields.get, ("task", "id", "eta", "expires"))
    ordering_key, tenant, sent_at = map(headers.get, (ORDERING_KEY, TENANT, SENT_AT))
    generation, dispatch, ordered, claim, relay_consumer = map(
        marks.get, (GENERATION, DISPATCH, ORDERED, CLAIM, CONSUMER)
    )
    task = name_task(task)
    job_id = get_job_id(received)
    unknown = f"{service}/{task}"
    if from_relay and relay_consumer == unknown:
        # A worker that did not know the task wrote this row. No other consumer name is accepted from a message.
        consumer = unknown
    ignored = marks.get(IGNORES, "").split() if from_relay else []
    arrival = Arrival(
        service=service,
        consumer=consumer or unknown,
        task=task,
        job_id=job_id,
        message=received.message,
        digest=digest,
        ordering_key=(header_string(ordering_key) if ordering_key else None) or ordered,
        tenant=None if tenant is None else header_string(tenant),
        priority=get_priority(received.message),
        correlation_id=get_correlation_id(headers, received.message.properties, job_id),
    )
    return Delivery(
        arrival=arrival,
        generation=_number(generation) if from_relay else None,
        dispatches=(_number(dispatch) or 0) if dispatch else 0,
        ordered=ordered if from_relay else None,
        capped=CAPPED in marks and from_relay,
        is_copy=COPY in marks and not from_relay,
        converted_id=job_key(raw_id, b"") if CONVERTED_ID in headers and headers[CONVERTED_ID] == raw_id else None,
        senders=parse_names(headers[SENT_IN]) if SENT_IN in headers else (),
        redelivered=received.redelivered,
        eta=None if eta is None or "eta" in ignored else parse_timestamp(eta),
        expires=None if expires is None or "expires" in ignored else parse_timestamp(expires),
        sent_at=parse_timestamp(sent_at) or (uuid7_time(raw_id) if isinstance(raw_id, str) else None),
        revoked=received.revoked,
        worker=received.worker,
        claim=claim,
        paused=PAUSED in marks,
        relay_consumer=relay_consumer,
    )


def convert_ids(headers: dict[str, Any], fields: dict[str, Any]) -> None:
    """Convert the integer or UUID ID of a job's message to text, in place.

    `fields` are Celery's headers, which protocol 1 keeps apart from the message's own `headers`.
    """
    given = fields.get("id")
    if (text := normalize_id(given)) is given:
        return
    if GENERATION in headers:  # the ID of its inbox row, unless the relay has named another
        headers.setdefault(JOB_ID, job_key(given, b""))
    headers[CONVERTED_ID] = text
    for name in fields.keys() & {"id", "root_id"}:
        fields[name] = normalize_id(fields[name])


def name_task(header: Any) -> str:
    """Return the name under which a message with this `task` header is stored."""
    return bounded(header, 255) if isinstance(header, str) and header else NO_TASK


def get_priority(message: Message) -> int:
    """Return a message's priority, or 0 if it has none that can be stored."""
    priority = message.properties.get("priority")
    return priority if type(priority) is int and -32_768 <= priority <= 32_767 else 0


def mark_released(headers: Mapping[str, Any]) -> dict[str, Any]:
    """Return a plain task's headers, marked so that a throttle lets this run through."""
    return {**headers, RELEASED: _name_run(headers)}


def is_released(headers: Mapping[str, Any]) -> bool:
    """Return whether `mark_released` was applied to this run of a task."""
    return bool(headers.get(RELEASED) == _name_run(headers))


def _name_run(headers: Mapping[str, Any]) -> str:
    return f"{headers.get('id')} {headers.get('retries') or 0}"


def get_job_id(received: BrokerMessage) -> str:
    """Return the job ID from the relay's header or the message's ID, falling back to a hash of the body."""
    relays = received.marks.get(JOB_ID) if GENERATION in received.marks else None
    return job_key(relays or received.header("id"), received.message.body)


def parse_timestamp(value: Any) -> datetime | None:
    """Parse an ISO 8601 header into an aware datetime, or None if it is invalid."""
    if not isinstance(value, (str, datetime)) or not value:
        return None
    try:
        plain = type(value) is str and len(value) == _TIME_LENGTH and value[10] == "T" and value.endswith("+00:00")
        read: datetime = datetime.fromisoformat(str(value)) if plain else maybe_iso8601(value)
        return clamp_time(read if read.tzinfo else read.replace(tzinfo=UTC))
    except ValueError, TypeError, OverflowError, AttributeError:
        return None


def as_bytes(body: Any) -> bytes:
    """Normalise a body that may be a string, bytes or None."""
    if isinstance(body, str):
        return body.encode("utf-8", "surrogatepass")
    return b"" if body is None else bytes(body)


def get_correlation_id(headers: Mapping[str, Any], properties: Mapping[str, Any], job_id: str) -> str:
    """Return the message's correlation ID, defaulting to the job ID."""
    # Celery sets `correlation_id` to the task's own ID, which correlates nothing.
    for value in (headers.get(CORRELATION), properties.get("correlation_id"), headers.get("root_id")):
        if value is not None and value != job_id and (text := header_string(value)) and text != job_id:
            return text
    return job_id


def header_string(value: Any) -> str | None:
    """Return a string header truncated to 1,000 bytes, or None for other types."""
    return bounded(value, 1000) if isinstance(value, str) else None


def _number(value: str | None) -> int | None:
    return int(value) if value is not None and value.isascii() and value.isdigit() and len(value) < 19 else None


# Broker kinds


def is_redis(conf: Any) -> bool:
    """Return whether workers consume from Redis or Valkey."""
    return is_redis_url(conf.broker_read_url or conf.broker_url) and not is_postgresql(conf)


def serves_highest_first(conf: Any) -> bool:
    """Return whether a higher priority is the more urgent one, as on RabbitMQ. Redis serves priority 0 first."""
    return get_priority_order(conf) != LOWEST_FIRST if is_postgresql(conf) else not is_redis(conf)


def is_redis_url(url: Any) -> bool:
    """Return whether this URL, or the first of several failover URLs, is that of Redis, Valkey or Sentinel."""
    first = url[0] if isinstance(url, (list, tuple)) and url else url
    scheme = str(first).strip().partition(":")[0].partition("+")[0].lower()
    return scheme in ("redis", "rediss", "valkey", "valkeys", "sentinel")


# Bodies


def decode_arguments(app: Celery, message: Message) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return `(args, kwargs)` with their marks, in either Celery protocol. Decoding errors propagate."""
    payload = decode_payload(message, prepare_accept_content(app.conf.accept_content))
    if isinstance(payload, Mapping):
        return marks.attach(payload.get("args") or (), payload.get("kwargs") or {}, payload)
    args, kwargs, *rest = payload
    return marks.attach(args, kwargs, rest[0] if rest else None)


def decode_payload(message: Message, accept: Any) -> Any:
    """Decode the body. `accept` lists content types, not serializer names. Decoding errors propagate."""
    body: Any = message.body
    if compression := message.headers.get("compression"):
        body = unpack(body, compression)
    body = _decoded(body, message.content_encoding)
    return loads(body, message.content_type, message.content_encoding, accept=accept)


def decode_own(message: Message) -> Any:
    """Return the body of a message that this process is sending, or None if it cannot be decoded."""
    try:
        return decode_payload(message, [message.content_type])
    except Exception:  # a serializer's decoder can raise anything
        return None


def unpacked_body(message: Message) -> bytes:
    """Return the decompressed body, or the raw one if that fails."""
    try:
        return unpack(message.body, message.headers["compression"], max(LARGEST, limits.max_decoded_bytes))
    except Exception:  # it is not compressed, or its decoder's own error
        return message.body


def _decoded(body: bytes, encoding: Any) -> str | bytes:
    """Decode the body by its content encoding if possible, as py-amqp does."""
    if not isinstance(encoding, str):
        return body
    try:
        return body.decode(encoding)
    except LookupError, ValueError:
        return body


# Mixins for kombu's classes


class ExactMessage:
    """Message mixin that keeps the sent bytes in `raw_body` and bounds decompression.

    py-amqp's text decoding is not always reversible, and kombu decompresses without a limit.
    """

    body: Any
    headers: Any
    accept: Any
    content_type: Any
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
                    self.errors.append(sys.exc_info())  # kombu's convention for decoding errors
        if isinstance(self.body, bytes) and not self.errors:
            self.body = _decoded(self.body, self.content_encoding)

    def _decode(self) -> Any:
        """Decode a JSON body without type markers directly. kombu builds a new parser for each message."""
        body = self.body
        accept = self.accept
        is_kombus = self.content_type == _JSON and accept and _JSON in accept and _DECODERS.get(_JSON) is load_json
        if is_kombus and isinstance(body, str) and "__type__" not in body and "\\u" not in body:
            try:
                return json.loads(body)
            except ValueError, RecursionError:
                pass  # kombu raises its own error
        return super()._decode()  # type: ignore[misc]

    def serializable(self) -> Any:
        """Return the payload that a virtual transport requeues."""
        return self._raw | {"properties": self.properties}


def _hide_compression(raw: Any) -> Any:
    """Clear and return the `compression` header, so that kombu does not decompress."""
    headers = raw.get("headers") if isinstance(raw, dict) else raw.properties.get("application_headers")
    if not isinstance(headers, dict) or not (compression := headers.get("compression")):
        return None
    headers["compression"] = None
    return compression


def _sent_body(raw: Any) -> bytes:
    """Extract the body from an AMQP message or a virtual transport's envelope."""
    if not isinstance(raw, dict):
        return as_bytes(raw.body)
    body = raw.get("body") or ""
    if (raw.get("properties") or {}).get("body_encoding") == "base64":
        return base64.b64decode(body)
    return as_bytes(body)


class RecordsQueue:
    """Channel mixin that records each message's queue, which a routing key does not identify."""

    def basic_consume(self, queue: str, *args: Any, **kwargs: Any) -> Any:
        """Consume, setting `harness_queue` on each message before the callback runs."""
        callback = kwargs.get("callback")
        if callback is not None:

            def deliver(message: Any) -> Any:
                message.harness_queue = get_recorded_queue(message) or queue
                return callback(message)

            kwargs["callback"] = deliver
        consume: Callable[..., Any] = super().basic_consume  # type: ignore[misc]
        return consume(queue, *args, **kwargs)


def get_recorded_queue(message: Any) -> str | None:
    """Return the queue that `RecordsQueue` recorded, or None."""
    queue: str | None = getattr(message, "harness_queue", None)
    return queue

"""Publish inbox rows in batches, and report the broker's answer for each."""

import contextlib
import struct
from collections.abc import Sequence
from typing import Any, Protocol

import amqp
from amqp.exceptions import ContentTooLarge, FrameError, FrameSyntaxError, PreconditionFailed
from celery import Celery
from celery.exceptions import Reject
from kombu import Producer
from kombu.transport import redis as kombu_redis
from redis.exceptions import ResponseError

from harness.arguments.message import job_key
from harness.brokers import quorum, sqs
from harness.brokers.messages import (
    CAPPED,
    CONSUMER,
    DISPATCH,
    DUE,
    ETA,
    GENERATION,
    HANDED_BACK,
    IGNORES,
    JOB_ID,
    NO_TASK,
    ORDERED,
    REPLAY,
    as_bytes,
    decode_payload,
)
from harness.brokers.properties import select_resent, without_foreign_user
from harness.core.escapes import is_stored_as
from harness.core.failpoints import failpoint
from harness.core.text import bounded, type_name
from harness.failures.failure import Kind, has_crashed
from harness.failures.failure_records import PartialFailure
from harness.relay.dispatcher import PublishResult, Rejected, Unroutable
from harness.store.inbox import InboxRow

#: Seconds to wait for RabbitMQ's next confirm. It sends none during a memory alarm.
CONFIRM_TIMEOUT = 30.0
#: The default read and connect timeouts for Redis, in seconds.
REPLY_TIMEOUT = 30.0
CONNECT_TIMEOUT = 5.0
#: The maximum bytes and messages per Redis pipeline.
MAX_BYTES = 4 << 20
MAX_MESSAGES = 1000
#: Errors for a message that the broker's protocol cannot encode, such as an integer header above 64 bits.
ENCODING_ERRORS = (TypeError, ValueError, OverflowError, struct.error, FrameSyntaxError)
#: The stored error type for `raise Reject(requeue=True)`.
_REJECTED = type_name(Reject())


class Publisher:
    """Publish rows over one connection, with as few round trips as the broker allows."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self._connection: Any = None
        self._sender: Sender | None = None

    def __call__(self, rows: Sequence[InboxRow]) -> PublishResult:
        """Publish rows in order. Errors are returned in `PublishResult.error`, not raised."""
        sent = PublishResult()
        try:
            self._send(rows, sent)
        except Exception as error:
            sent.error = error
        return sent

    def _send(self, rows: Sequence[InboxRow], sent: PublishResult) -> None:
        while rows:
            self.open()
            sender = self._open()
            try:
                rows = sender.send(rows, sent)
            except Exception as error:
                self.close()
                if not is_rejection(error):
                    raise
                self._find_rejected(rows, sent, error)
                return
            if sender.broken:
                self.close()

    def _find_rejected(self, rows: Sequence[InboxRow], sent: PublishResult, error: Exception) -> None:
        """Resend the unconfirmed rows one at a time, because the error does not name its message."""
        if len(rows) == 1:
            sent.refused[rows[0].id] = Rejected(f"the broker rejected the message of job {rows[0].job_id}: {error}")
        for row in rows:
            if row.id not in sent.confirmed and row.id not in sent.refused:
                self._send([row], sent)

    def open(self) -> None:
        """Connect if necessary. Raises the broker's error."""
        try:
            self._open()
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        """Drop the connection; the next call opens a new one."""
        connection, self._connection, self._sender = self._connection, None, None
        drop_connection(connection)

    def _open(self) -> Sender:
        if self._sender is None:
            # `Confirmed` waits for a whole batch, where kombu would wait for each message.
            self._connection = connection = connect(self.app, confirm_publish=False)
            producer = Producer(connection.default_channel, auto_declare=False)
            if isinstance(connection.default_channel, amqp.Channel):
                self._sender = Confirmed(connection, producer)
            else:
                self._sender = Pipelined(producer) if _can_pipeline(producer.channel) else OneByOne(producer)
        return self._sender


def is_rejection(error: BaseException) -> bool:
    """Return whether the broker will never accept the message that was just published, usually because of its size."""
    if isinstance(error, ContentTooLarge | PreconditionFailed) or sqs.is_rejection(error):
        return True
    if isinstance(error, FrameError | ResponseError):
        return "frame_too_large" in str(error) or "invalid bulk length" in str(error)
    return error.__cause__ is not None and is_rejection(error.__cause__)


def connect(app: Celery, **overrides: Any) -> Any:
    """Open a connection for the relay, with `overrides` of the app's transport options. Raises the broker's error."""
    connection = app.connection_for_write()
    timeouts = {"socket_timeout": REPLY_TIMEOUT, "socket_connect_timeout": CONNECT_TIMEOUT}  # kombu has no defaults
    defaults = timeouts if connection.transport.driver_type == "redis" else {}
    connection.transport_options = defaults | dict(connection.transport_options or {}) | overrides
    try:
        return connection.ensure_connection(max_retries=len(connection.alt) or 1, interval_start=0, timeout=5)
    except Exception:
        drop_connection(connection)
        raise


def drop_connection(connection: Any) -> None:
    """Release a broker connection, if there is one. Never raises."""
    if connection is not None:
        with contextlib.suppress(Exception):  # a broken connection cannot close cleanly, and is dropped anyway
            connection.release()


# Rows as messages


def publish_row(producer: Producer, row: InboxRow) -> None:
    """Publish a row through the default exchange, so that no binding duplicates it.

    Raises one of ENCODING_ERRORS if it cannot be encoded, or the transport's error.
    """
    failpoint("relay_leased", row.job_id)
    message = row.message
    properties = without_foreign_user(select_resent(message.properties), producer.channel)
    producer.publish(
        message.body,
        exchange="",
        routing_key=message.queue,
        content_type=message.content_type or "application/data",
        content_encoding=message.content_encoding or "binary",
        headers=build_headers(row),
        delivery_mode=2,
        mandatory=True,
        retry=False,
        **properties,
    )


def build_headers(row: InboxRow) -> dict[str, Any]:
    """Return the message's headers plus the relay's."""
    message = row.message
    past = past_times(row)
    dropped = ("redelivered", "harness_raw", *quorum.COUNTERS, *past)  # these belong to an earlier delivery
    headers = {name: value for name, value in message.headers.items() if name not in dropped}
    headers |= {
        CONSUMER: row.consumer,
        GENERATION: row.generation,
        IGNORES: " ".join(past),
        DISPATCH: row.dispatches,
        "retries": row.attempts,
    }
    if not is_stored_as(job_key(headers.get("id"), message.body), row.job_id):
        headers[JOB_ID] = row.job_id
        if "id" in headers and "task" in headers:
            headers["id"] = row.job_id
    if row.letter_id is not None and not row.attempts:
        headers[REPLAY] = row.letter_id
    if row.position is not None:
        headers[ORDERED] = row.ordering_key
    if row.capped:
        headers[CAPPED] = True
    if "eta" in past and message.headers.get("eta"):
        headers[ETA] = message.headers["eta"]
    if row.available_at > row.created_at:
        headers[DUE] = row.available_at.isoformat(timespec="milliseconds")
    last: PartialFailure = row.failures[-1] if row.failures else {}
    if row.deliveries > 1 or last.get("kind") == Kind.crashed or last.get("error_type") == _REJECTED:
        headers[HANDED_BACK] = True
    return headers


def find_missing_names(row: InboxRow, accept: Any) -> dict[str, str]:
    """Return the headers that a row needs if its message does not name its task, as when it was written by hand.

    Without them its outcome would be recorded for another task, and the row would be delivered for ever.
    """
    name = row.message.headers.get("task")
    if name == row.task or row.task == NO_TASK or row.consumer != f"{row.service}/{row.task}":
        return {}
    if "task" not in row.message.headers:
        with contextlib.suppress(Exception):  # an undecodable body names no task
            name = decode_payload(row.message, accept)["task"]  # protocol 1
    is_named = isinstance(name, str) and is_stored_as(bounded(name, 255), row.task)
    return {} if is_named else {"task": row.task, "id": row.job_id}


def past_times(row: InboxRow) -> list[str]:
    """Return the constraints that no longer apply: `eta` once the job has waited, `expires` in a replay or rerun."""
    must_run = row.letter_id is not None or _is_rerun(row)
    return [name for name, is_past in (("eta", row.generation > 0), ("expires", must_run)) if is_past]


def _is_rerun(row: InboxRow) -> bool:
    """Return whether the job repeats an attempt that a deadlock or a lost worker has cut off."""
    errors = [each for each in row.failures if each["kind"] != Kind.not_ready]
    if not errors:
        return has_crashed(row.failures)
    return errors[-1]["kind"] == Kind.crashed or errors[-1].get("attempt", 0) > row.attempts


def _reject_unencodable(row: InboxRow, error: Exception) -> Rejected:
    return Rejected(f"the broker's protocol cannot encode the message of job {row.job_id} ({type(error).__name__})")


# Senders


class Sender(Protocol):
    """A strategy for publishing over one connection. `broken` means that the connection must be replaced."""

    broken: bool

    def send(self, rows: Sequence[InboxRow], sent: PublishResult) -> Sequence[InboxRow]:
        """Publish rows in order, record the results in `sent` and return the rows not yet attempted.

        After an exception, a row that is not in `sent` may or may not have been published.
        """


class OneByOne:
    """The sender for any transport. A publish that returns counts as confirmed."""

    broken = False

    def __init__(self, producer: Producer) -> None:
        self.producer = producer

    def send(self, rows: Sequence[InboxRow], sent: PublishResult) -> Sequence[InboxRow]:
        """See `Sender.send`."""
        for row in rows:
            try:
                publish_row(self.producer, row)
            except ENCODING_ERRORS as error:
                sent.refused[row.id] = _reject_unencodable(row, error)
            else:
                sent.confirmed.add(row.id)
        return ()


class Confirmed:
    """The sender for RabbitMQ. It writes a batch, then waits for all acks, nacks and returns."""

    def __init__(self, connection: Any, producer: Producer) -> None:
        self.connection = connection
        self.producer = producer
        self.broken = False
        #: The unconfirmed rows by their sequence numbers, which start at 1.
        self._open: dict[int, InboxRow] = {}
        self._published = 0
        self._confirmed: list[InboxRow] = []
        self._refused: list[InboxRow] = []
        self._returned: set[tuple[Any, ...]] = set()
        channel = producer.channel
        channel.events["basic_ack"].add(self._on_ack)
        channel.events["basic_nack"].add(self._on_nack)
        channel.events["basic_return"].add(self._on_return)
        channel.confirm_select()

    def send(self, rows: Sequence[InboxRow], sent: PublishResult) -> Sequence[InboxRow]:
        """See `Sender.send`. An encoding error breaks the channel and ends the batch."""
        rest: Sequence[InboxRow] = ()
        for number, row in enumerate(rows):
            self._published += 1
            self._open[self._published] = row
            try:
                publish_row(self.producer, row)
            except ENCODING_ERRORS as error:
                del self._open[self._published]
                sent.refused[row.id] = _reject_unencodable(row, error)
                self.broken = True
                rest = rows[number + 1 :]
                break
        try:
            while self._open:
                self.connection.drain_events(timeout=CONFIRM_TIMEOUT)
        finally:
            self._move_to(sent)
        return rest

    def _move_to(self, sent: PublishResult) -> None:
        """Move the results received so far into `sent`."""
        for row in self._confirmed:
            if self._returned and _identity(build_headers(row), row.message.body) in self._returned:
                queue = row.message.queue
                text = (
                    f"the broker has no queue {queue!r}: job {row.job_id} waits in the inbox for one. Start a worker "
                    f"with -Q {queue}, or correct task_routes or queue= where the job is sent"
                )
                sent.refused[row.id] = Unroutable(text)
            else:
                sent.confirmed.add(row.id)
        for row in self._refused:
            text = f"queue {row.message.queue!r} rejects new messages: job {row.job_id} stays in the inbox"
            sent.refused[row.id] = Unroutable(text)
        self._confirmed = []
        self._refused = []
        self._returned = set()

    def _on_ack(self, tag: int, multiple: bool) -> None:
        self._confirmed += self._answered(tag, multiple)

    def _on_nack(self, tag: int, multiple: bool) -> None:
        self._refused += self._answered(tag, multiple)

    def _answered(self, tag: int, multiple: bool) -> list[InboxRow]:
        tags = [number for number in self._open if number <= tag] if multiple else [tag]
        return [self._open.pop(number) for number in tags if number in self._open]

    def _on_return(self, error: Any, exchange: Any, routing_key: Any, message: Any) -> None:
        """Record an unroutable message. The broker returns it before confirming it."""
        headers = message.properties.get("application_headers", {})
        self._returned.add(_identity(headers, as_bytes(message.body)))


def _identity(headers: dict[str, Any], body: bytes) -> tuple[Any, ...]:
    """Return the key that matches a returned message to its row."""
    return (headers.get(CONSUMER), headers.get(GENERATION), headers.get("id"), body)


class Pipelined:
    """The sender for Redis. It publishes many rows in one round trip.

    A row is confirmed when its command succeeds. If the connection breaks before the replies, all rows are resent.
    """

    broken = False

    def __init__(self, producer: Producer) -> None:
        self.producer = producer

    def send(self, rows: Sequence[InboxRow], sent: PublishResult) -> Sequence[InboxRow]:
        """See `Sender.send`."""
        channel = self.producer.channel
        queued: list[int] = []
        size = taken = 0
        with channel.conn_or_acquire() as client, client.pipeline(transaction=False) as pipeline:
            # This channel declares no queues, so kombu publishes each message with exactly one LPUSH.
            channel.conn_or_acquire = lambda: contextlib.nullcontext(pipeline)
            try:
                while taken < min(len(rows), MAX_MESSAGES) and size < MAX_BYTES:
                    row = rows[taken]
                    taken += 1
                    try:
                        publish_row(self.producer, row)
                    except ENCODING_ERRORS as error:
                        sent.refused[row.id] = _reject_unencodable(row, error)
                    else:
                        queued.append(row.id)
                        size += len(row.message.body)
            finally:
                del channel.conn_or_acquire
            replies = dict(zip(queued, pipeline.execute(raise_on_error=False), strict=True))
        sent.confirmed.update(row_id for row_id, reply in replies.items() if not isinstance(reply, Exception))
        for reply in replies.values():
            if isinstance(reply, Exception):
                raise reply
        return rows[taken:]


def _can_pipeline(channel: Any) -> bool:
    """Return whether this is a Redis channel whose client never resends a whole pipeline on its own."""
    if not isinstance(channel, kombu_redis.Channel):
        return False
    options = channel.pool.connection_kwargs
    return not (channel.retry_on_timeout or any(map(options.get, ("retry", "retry_on_error", "retry_on_timeout"))))

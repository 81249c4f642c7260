"""Retry publishing a callback through a broker outage, but give up if the callback itself is at fault.

`call_with_retry` retries one call. `retrying_producer` applies it to everything that Celery publishes inside a block.
"""

import contextlib
import logging
import random
import re
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import count
from typing import Any

from amqp.exceptions import (
    AMQPNotImplementedError,
    ContentTooLarge,
    FrameError,
    FrameSyntaxError,
    InternalError,
    InvalidCommand,
    InvalidPath,
    MessageNacked,
    NotAllowed,
    NotFound,
    PreconditionFailed,
    ResourceLocked,
    UnexpectedFrame,
)
from billiard.exceptions import SoftTimeLimitExceeded
from celery import Celery, current_app
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError, SerializationError, SerializerNotInstalled
from redis import DataError, ResponseError  # importing a submodule first can deadlock with another thread

from harness.brokers import sqs
from harness.brokers.sending import BLOCKED_FOR, publish
from harness.core.errors import ConfigError, NoRoute, UsageError
from harness.core.shutdown import Patience
from harness.db.errors import causes
from harness.failures.frames import is_application_file

log = logging.getLogger("harness")


class CantBeSent(TypeError):
    """The broker is reachable but keeps rejecting this callback."""


class Incomplete(CantBeSent):
    """The callback's message cannot be built because data that it needs is missing."""


class Unpublished(BaseException):
    """A callback was not sent, so its job's message must be redelivered.

    This is a BaseException because Celery would treat an Exception as the callback's own failure and drop it.
    """


#: Errors that no retry can fix. Any other error is treated as an outage.
PERMANENT_ERRORS = (
    SerializationError,
    SerializerNotInstalled,
    TypeError,
    ValueError,
    LookupError,
    ArithmeticError,
    AssertionError,
    RecursionError,
    NotImplementedError,
    ImproperlyConfigured,
    UsageError,
    # The broker's or result backend's protocol cannot represent a value.
    struct.error,
    FrameSyntaxError,
    DataError,
)
#: Errors that can mean either an outage or a bad callback. They count as permanent if the broker is reachable;
#: otherwise the message would be redelivered forever. kombu raises AttributeError for a lost connection, but so does a
#: malformed signature.
AMBIGUOUS_ERRORS = (
    AttributeError,
    MemoryError,
    NoRoute,
    NotFound,
    PreconditionFailed,
    ResourceLocked,
    ContentTooLarge,
    InvalidPath,
    AMQPNotImplementedError,
    # RabbitMQ closes the connection with these, for example over an invalid header or property.
    FrameError,
    InvalidCommand,
    UnexpectedFrame,
    NotAllowed,
    InternalError,
)
#: A full queue. Retried for as long as an outage, then treated as permanent.
_QUEUE_FULL = (MessageNacked,)
#: Consecutive ambiguous failures after which the broker is probed.
PROBE_AFTER = 4
#: The most seconds between two attempts.
_MAX_PAUSE = 3.0
#: A Redis result backend's replies to an invalid value or a key of the wrong type, which no retry can fix.
_INVALID_VALUE = re.compile(r"WRONGTYPE|is not an? (?:valid )?(?:float|integer|number)|exceeds maximum allowed size")


def call_with_retry[T](operation: Callable[[], T], seconds: float, description: str) -> T:
    """Retry `operation` until it succeeds, and return its result. PERMANENT_ERRORS propagate immediately.

    Args:
        operation: The operation.
        seconds: How long to keep retrying.
        description: A description for logs and errors.

    Raises:
        Unpublished: `seconds` elapsed, the soft time limit was reached, or the worker is shutting down.
        CantBeSent: The broker is reachable but keeps rejecting the message, or application code keeps failing.
    """
    deadline = time.monotonic() + seconds
    longest_pause = 0.1
    ambiguous_in_a_row = 0
    patience = Patience()
    try:
        for attempt in count():
            try:
                return call_backend(operation)
            except (*PERMANENT_ERRORS, SoftTimeLimitExceeded):
                raise
            except Exception as error:
                cause = error
            if time.monotonic() >= deadline:
                break
            if patience.has_run_out:
                raise Unpublished(f"{description} could not be sent before the shutdown") from cause
            ambiguous_in_a_row = ambiguous_in_a_row + 1 if _may_be_at_fault(cause) else 0
            if ambiguous_in_a_row == PROBE_AFTER:
                if is_broker_reachable():  # so the callback itself is at fault
                    break
                ambiguous_in_a_row = 0
            if attempt == 0:  # log only the type: a broker error may quote the payload
                log.warning("%s can't be sent now, retrying: %s", description, type(cause).__name__)
            patience.sleep(random.uniform(0, longest_pause))
            longest_pause = min(2 * longest_pause, _MAX_PAUSE)
    except SoftTimeLimitExceeded as error:
        raise Unpublished(f"{description} could not be sent before the soft time limit") from error
    if _may_be_at_fault(cause) or isinstance(unwrapped(cause), _QUEUE_FULL) or _is_applications_error(cause):
        raise CantBeSent(f"{description} can't be sent: {format_error(cause)}") from cause
    raise Unpublished(f"{description} could not be sent for {seconds:g} s ({type(cause).__name__})") from cause


def call_backend[T](operation: Callable[[], T]) -> T:
    """Call `operation`, converting Redis's rejection of a value to a TypeError so that it counts as permanent."""
    try:
        return operation()
    except ResponseError as error:
        if not _INVALID_VALUE.search(str(error).rpartition("caused error: ")[2]):  # a pipeline quotes its command first
            raise
        raise TypeError(f"the result backend rejected a value or a key of the wrong type: {error}") from error


def _may_be_at_fault(error: BaseException) -> bool:
    """Return whether the callback may have caused the error, including errors that kombu wrapped."""
    wrapped = unwrapped(error)
    if sqs.is_rejection(wrapped):
        return True
    return isinstance(wrapped, AMBIGUOUS_ERRORS) or (wrapped is not error and isinstance(wrapped, PERMANENT_ERRORS))


def _is_applications_error(error: Exception) -> bool:
    """Return whether an error is of a kind that routers and overrides raise, but no client of a server does."""
    if any(map(_may_be_outage, causes(error))):
        return False
    path = getattr(sys.modules.get(type(error).__module__), "__file__", None)
    is_missing_row = any(kind.__name__ in ("ObjectDoesNotExist", "NoResultFound") for kind in type(error).__mro__)
    return type(error) in (Exception, RuntimeError, ConfigError) or is_missing_row or is_application_file(path)


def _may_be_outage(error: BaseException) -> bool:
    names = " ".join(kind.__name__ for kind in type(error).__mro__)
    return bool(re.search("OSError|Connection|Timeout|Operational|Interface|Unavailable", names))


def unwrapped(error: BaseException) -> BaseException:
    """Return the cause of kombu's OperationalError, or any other error unchanged."""
    return error.__cause__ if isinstance(error, OperationalError) and error.__cause__ is not None else error


def format_error(error: BaseException) -> str:
    """Format an error as its type and message."""
    return f"{type(error).__name__}: {error}" if f"{error}" else type(error).__name__


def is_broker_reachable() -> bool:
    """Return whether the broker accepts a new connection."""
    try:
        with current_app.connection_for_write() as connection:
            connection.ensure_connection(max_retries=1, timeout=5, reraise_as_library_errors=False)
            return bool(connection.connected)
    except Exception:  # each transport has its own
        return False


# Celery's canvas gets its producer from `app.producer_or_acquire`. Retrying there covers each group member separately,
# as well as the chord bodies and errbacks that Celery sends itself.


#: Just enough kombu retries to reopen a stale connection.
_RETRY_POLICY = {"max_retries": 2, "interval_start": 0, "interval_step": 0.2, "interval_max": 0.2}
#: Receives the body, publish options and error of a message that can never be sent.
OnPermanentError = Callable[[Any, dict[str, Any], Exception], None]


@dataclass(eq=False)
class RetryingProducer:
    """A producer that publishes each message through `call_with_retry`, using a real producer from `acquire`.

    A permanent error is stored in `permanent_error` instead of raised, so that a group's remaining members are still
    sent.
    """

    app: Celery
    acquire: Any
    seconds: float
    description: str
    give_up: OnPermanentError
    permanent_error: Exception | None = None

    @property
    def connection(self) -> Any:
        """An unopened connection, from which Celery reads the transport's error types."""
        return self.app.pool.connection

    def revive(self, _: Any) -> None:
        """Do nothing: each publish acquires a fresh producer."""

    def publish(self, body: Any, **options: Any) -> None:
        """Publish a message, or pass it to `give_up` on a permanent error. Raises Unpublished."""
        headers = options.get("headers") or {}
        if not ("task" in headers and "id" in headers):
            with contextlib.suppress(Exception):  # monitoring events are best effort
                self._publish(body, options)
            return
        if options.get("retry"):
            # `call_with_retry` bounds the wait; a signature's own retry policy may be unlimited.
            options["retry_policy"] = _RETRY_POLICY
        try:
            call_with_retry(lambda: self._publish(body, options), self.seconds, self.description)
        except PERMANENT_ERRORS as error:
            self.permanent_error = error
            self.give_up(body, options, error)

    def _publish(self, body: Any, options: dict[str, Any]) -> None:
        with (
            BLOCKED_FOR.set(self.seconds),
            self.acquire() as producer,
            producer.connection._reraise_as_library_errors(),
        ):
            publish(self.app, producer, body, options)


_PRODUCER: ContextVar[RetryingProducer | None] = ContextVar("harness_held_producer", default=None)


@contextmanager
def retrying_producer(
    app: Celery, seconds: float, description: str, give_up: OnPermanentError
) -> Iterator[RetryingProducer]:
    """Retry everything published in this block. `give_up` receives each message that can never be sent."""
    producer = RetryingProducer(app, _install(app), seconds, description, give_up)
    with _PRODUCER.set(producer):
        yield producer


class _Acquire:
    """Wrap `app.producer_or_acquire` to return the retrying producer inside `retrying_producer`."""

    def __init__(self, real: Any) -> None:
        self.real = real

    def __call__(self, producer: Any = None) -> Any:
        held = _PRODUCER.get()
        return self.real(producer) if held is None or producer is not None else nullcontext(held)


def _install(app: Celery) -> Any:
    """Wrap `app.producer_or_acquire` once, and return the original."""
    found = app.producer_or_acquire
    if isinstance(found, _Acquire):
        return found.real
    app.producer_or_acquire = _Acquire(found)
    return found

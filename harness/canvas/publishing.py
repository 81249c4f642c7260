"""Publishing a next step: held while the broker is away, given up when the step itself is at fault.

`hold` repeats one call. `held_producer` does so for everything that Celery publishes inside of its block.
"""

import contextlib
import logging
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, TypeVar

import tenacity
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
from redis.exceptions import DataError, ResponseError

from harness.brokers import sqs
from harness.brokers.sending import BLOCKED_FOR, publish
from harness.core.errors import NoRoute

log = logging.getLogger("harness")
T = TypeVar("T")


class CantBeSent(TypeError):
    """A step that the broker has refused again and again, while it took what others sent."""


class Incomplete(CantBeSent):
    """A step of which no message can be made, because a part of it is not known."""


class Unpublished(BaseException):
    """A next step was not sent: the message of its job must come again.

    It is no Exception, because Celery's code in between takes those for the step's own failure and gives the step up.
    """


#: Errors that stay: the step itself can't be sent. Anything else counts as an outage.
HOPELESS = (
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
    # The broker's protocol, or the result backend's, has no form for it.
    struct.error,
    FrameSyntaxError,
    DataError,
)
#: Errors that may pass, or may be the step's own fault: it is given up when the broker serves others meanwhile. Else
#: the job's message would come again for ever, and hold a process each time. An AttributeError is kombu's for a lost
#: connection, and anybody's for a step of the wrong shape; the others are the broker's answers to what a step wants.
GIVEN_UP = (
    AttributeError,
    MemoryError,
    NoRoute,
    NotFound,
    PreconditionFailed,
    ResourceLocked,
    ContentTooLarge,
    InvalidPath,
    AMQPNotImplementedError,
    # With these RabbitMQ closes the connection: for a header or a property that it fails over, among others.
    FrameError,
    InvalidCommand,
    UnexpectedFrame,
    NotAllowed,
    InternalError,
)
#: The answer of a full queue. It may pass, so the step is held for as long as in any outage; then it is given up.
_REFUSED = (MessageNacked,)
#: After so many failures in a row the broker is asked whether it serves others.
GIVEN_UP_AFTER = 4
#: The answer of a Redis result backend where a key that it needs holds something else, which stays so.
_WRONG_TYPE = "WRONGTYPE"


def hold(do: Callable[[], T], seconds: float, what: str) -> T:
    """Call `do` until it succeeds, and return its value. Raises Unpublished after `seconds`, and at a soft time limit.

    Raises what is HOPELESS at once, and CantBeSent where the broker serves others. `what` is for the log.
    """
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(_may_pass),
        wait=tenacity.wait_random_exponential(multiplier=0.1, max=3),
        stop=tenacity.stop_any(tenacity.stop_after_delay(seconds), _StepAtFault()),
        before_sleep=lambda state: _log_first(state, what),
    )
    try:
        return retrying(lambda: plainly(do))
    except tenacity.RetryError as error:
        cause = error.last_attempt.exception()
        if _may_be_at_fault(cause) or isinstance(unwrapped(cause), _REFUSED):
            raise CantBeSent(f"{what} can't be sent: {text_of(cause)}") from cause
        raise Unpublished(f"{what} could not be sent for {seconds:g} s ({type(cause).__name__})") from cause
    except SoftTimeLimitExceeded as error:
        raise Unpublished(f"{what} could not be sent before the soft time limit") from error


def plainly(do: Callable[[], T]) -> T:
    """What `do` returns; a hopeless answer of a Redis result backend is a TypeError."""
    try:
        return do()
    except ResponseError as error:
        if not str(error).startswith(_WRONG_TYPE):
            raise
        raise TypeError(f"a key of the result backend holds something else: {error}") from error


class _StepAtFault(tenacity.stop.stop_base):
    """Stops where only the step itself can be at fault: it fails again and again, while the broker answers."""

    def __init__(self) -> None:
        self.failures = 0

    def __call__(self, state: tenacity.RetryCallState) -> bool:
        error = state.outcome.exception() if state.outcome is not None else None
        self.failures = self.failures + 1 if _may_be_at_fault(error) else 0
        if self.failures < GIVEN_UP_AFTER:
            return False
        self.failures = 0  # where it does not answer, it is asked again after as many failures
        return broker_answers()


def _may_be_at_fault(error: BaseException | None) -> bool:
    """Is the error one of the step's own? kombu wraps some, such as a KeyError on a Redis-protocol broker."""
    wrapped = unwrapped(error)
    if wrapped is not None and sqs.is_rejection(wrapped):
        return True
    return isinstance(wrapped, GIVEN_UP) or (wrapped is not error and isinstance(wrapped, HOPELESS))


def unwrapped(error: BaseException | None) -> BaseException | None:
    """The error that kombu has wrapped because it takes it for a broken connection; else the error itself."""
    return error.__cause__ if isinstance(error, OperationalError) and error.__cause__ is not None else error


def text_of(error: BaseException | None) -> str:
    """The type and the text of an error."""
    return f"{type(error).__name__}: {error}" if f"{error}" else type(error).__name__


def broker_answers() -> bool:
    """Does the broker take a connection of its own now?"""
    try:
        with current_app.connection_for_write() as connection:
            connection.ensure_connection(max_retries=1, timeout=5, reraise_as_library_errors=False)
            return bool(connection.connected)
    except Exception:
        return False


def _may_pass(error: BaseException) -> bool:
    return isinstance(error, Exception) and not isinstance(error, (*HOPELESS, SoftTimeLimitExceeded))


def _log_first(state: tenacity.RetryCallState, what: str) -> None:
    if state.attempt_number == 1 and state.outcome is not None:
        # The type alone: a broker's error may quote the message.
        log.warning("%s can't be sent now, holding it: %s", what, type(state.outcome.exception()).__name__)


# Celery's canvas publishes with whatever `app.producer_or_acquire` hands out. So a group whose second member can't be
# sent still sends the third, and what Celery itself sends (a chord's body, the errbacks of a body) is held as well.


#: kombu's own retries, in which it opens a connection that has gone stale.
_RETRY_POLICY = {"max_retries": 2, "interval_start": 0, "interval_step": 0.2, "interval_max": 0.2}
#: Called with the body, the publishing's options and the error of a message that can never be sent.
OnGivenUp = Callable[[Any, dict[str, Any], Exception], None]


class HeldProducer:
    """Stands where Celery's sender has its producer.

    `acquire` hands out a real one. `seconds` and `what` are `hold`'s. `given_up` is the error of a message that could
    not be sent: it is not raised, so that the other members of a group are sent.
    """

    def __init__(self, app: Celery, acquire: Any, seconds: float, what: str, give_up: OnGivenUp) -> None:
        self.app, self._acquire, self.seconds, self.what, self._give_up = app, acquire, seconds, what, give_up
        self.given_up: Exception | None = None

    @property
    def connection(self) -> Any:
        """Celery asks it for the types of its errors; it is never opened."""
        return self.app.connection_for_write()

    def revive(self, _: Any) -> None:
        """Celery's sender calls this between its own retries; each call of `publish` takes a producer of its own."""

    def publish(self, body: Any, **options: Any) -> None:
        """Publish a task's message, or give it up. Raises Unpublished."""
        headers = options.get("headers") or {}
        if not ("task" in headers and "id" in headers):
            with contextlib.suppress(Exception):  # an event for monitors, which may be lost
                self._publish(body, options)
            return
        if options.get("retry"):
            # `hold` does the waiting. The policy of a signature may have no end.
            options["retry_policy"] = _RETRY_POLICY
        try:
            hold(lambda: self._publish(body, options), self.seconds, self.what)
        except HOPELESS as error:
            self.given_up = error
            self._give_up(body, options, error)

    def _publish(self, body: Any, options: dict[str, Any]) -> None:
        token = BLOCKED_FOR.set(self.seconds)
        try:
            with self._acquire() as producer, producer.connection._reraise_as_library_errors():
                publish(self.app, producer, body, options)
        finally:
            BLOCKED_FOR.reset(token)


_HELD: ContextVar[HeldProducer | None] = ContextVar("harness_held_producer", default=None)


@contextmanager
def held_producer(app: Celery, seconds: float, what: str, give_up: OnGivenUp) -> Iterator[HeldProducer]:
    """Whatever is published inside of the block is held. `give_up` is called for a message that can never be sent."""
    producer = HeldProducer(app, _install(app), seconds, what, give_up)
    token = _HELD.set(producer)
    try:
        yield producer
    finally:
        _HELD.reset(token)


class _Acquire:
    """`app.producer_or_acquire`, which hands out the held producer inside of `held_producer`."""

    def __init__(self, real: Any) -> None:
        self.real = real

    def __call__(self, producer: Any = None) -> Any:
        held = _HELD.get()
        return self.real(producer) if held is None or producer is not None else nullcontext(held)


def _install(app: Celery) -> Any:
    """Put ours in place of `app.producer_or_acquire`, once; returns the app's own."""
    found = app.producer_or_acquire
    if isinstance(found, _Acquire):
        return found.real
    app.producer_or_acquire = _Acquire(found)
    return found

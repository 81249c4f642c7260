"""Classify exceptions as failures, and list the reasons for dead letters."""

import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum

from harness.arguments.message import MessageChanges
from harness.core.callables import NotAwaited, require_value
from harness.core.errors import Cancelled, InvalidPayload, NotReady, OutcomeUnknown, Permanent, RetryLater, UsageError
from harness.core.text import bounded, safe_str, type_name
from harness.failures.failure_records import ErrorFields, FailureRecord
from harness.failures.fingerprints import fingerprint
from harness.failures.frames import (
    HARNESS_FOLDER,
    Stack,
    capture_stack,
    is_application_file,
    list_frames,
)
from harness.failures.tracebacks import format_traceback

NAME_BYTES = 255
MESSAGE_BYTES = 4 * 1024
TRACEBACK_BYTES = 16 * 1024

ErrorMatcher = type[BaseException] | Callable[[BaseException], bool]
ErrorMatchers = tuple[ErrorMatcher, ...]
"""Exception types and predicates, matched against an exception and each of its causes."""


@dataclass(frozen=True, slots=True)
class AlsoInContext:
    """A predicate of `permanent` that also applies to an error that was being handled, as `Permanent` does."""

    predicate: Callable[[BaseException], bool]

    def __call__(self, error: BaseException) -> bool:
        return self.predicate(error)


# Matched by name, because core does not import billiard.
_TIME_LIMITS = frozenset({"SoftTimeLimitExceeded", "TimeLimitExceeded"})
_MAX_CAUSES = 1000
_MAX_LOGGED_FRAMES = 20
#: The attribute of an exception that `request_retry` sets.
_RETRY_REQUEST = "_harness_asked"


class Kind(StrEnum):
    """The category of a failure, on which the retry decision is based."""

    transient = "transient"
    permanent = "permanent"
    invalid = "invalid"
    retry_later = "retry_later"
    not_ready = "not_ready"
    crashed = "crashed"
    timed_out = "timed_out"
    unknown_task = "unknown_task"
    undecodable = "undecodable"
    expired = "expired"
    revoked = "revoked"
    too_old = "too_old"
    conflict = "conflict"
    broker = "broker"
    outcome_unknown = "outcome_unknown"


class Reason(StrEnum):
    """The reason a job was dead-lettered. The values are stored in the database and must not be renamed."""

    invalid_payload = "invalid_payload"
    """The arguments do not match the handler's signature."""
    undecodable = "undecodable"
    """The message is malformed, or its body could not be decoded."""
    unknown_task = "unknown_task"
    """The task is not registered on any worker that received the message."""
    permanent = "permanent"
    """The handler or a job option marked the error as permanent."""
    exhausted = "exhausted"
    """Every attempt failed."""
    crashed = "crashed"
    """The job's process died on the last attempt, or the job exceeded its delivery limit."""
    timed_out = "timed_out"
    """The last attempt ran past its time limit."""
    not_ready = "not_ready"
    """The job was still not ready at its deadline."""
    too_old = "too_old"
    """The message is older than the fence retention, so it cannot be deduplicated."""
    conflict = "conflict"
    """The job ID was already used with different arguments."""
    expired = "expired"
    """The job's `expires` time passed before it ran."""
    revoked = "revoked"
    """The job was revoked or cancelled."""
    outcome_unknown = "outcome_unknown"
    """The external call may or may not have taken effect."""
    broker = "broker"
    """The broker dead-lettered the message, or rejected a job's callback."""
    swallowed = "swallowed"
    """A tracked task logged an exception and then returned normally."""


@dataclass(frozen=True, slots=True)
class Failure:
    """One failed attempt.

    Strings are cleaned for PostgreSQL and truncated: the type to 255 bytes, the message to 4 KiB and the traceback to
    16 KiB. `fingerprint` groups failures by type and location. `delay` (seconds) and `attempts` (the total allowed) are
    set if the handler requested them.
    """

    kind: Kind
    error_type: str
    message: str
    traceback: str = ""
    fingerprint: str = ""
    delay: float | None = None
    attempts: float | None = None
    changes: MessageChanges | None = None
    #: The limits whose key is held for `delay`.
    holds: frozenset[str] = frozenset()
    #: The application's frames for the log, innermost last. Unlike `traceback`, they quote no source and no message.
    frames: tuple[str, ...] = field(default=(), compare=False)
    #: The handler's exception, for the job's policy. Such a failure stays in the process that ran the handler.
    error: BaseException | None = field(default=None, compare=False, repr=False)
    #: The classes and frames for Sentry, which `traceback` mixes with messages. They are not stored.
    stack: Stack = field(default=(), compare=False, repr=False)

    def __post_init__(self) -> None:
        for name, limit in (("error_type", NAME_BYTES), ("message", MESSAGE_BYTES), ("fingerprint", NAME_BYTES)):
            object.__setattr__(self, name, bounded(getattr(self, name), limit))
        object.__setattr__(self, "traceback", bounded(self.traceback, TRACEBACK_BYTES, keep_end=True))

    def to_dict(self) -> ErrorFields:
        """Return the fields that a `FailureRecord` takes from this failure."""
        return {
            "kind": self.kind.value,
            "error_type": self.error_type,
            "message": self.message,
            "traceback": self.traceback,
            "fingerprint": self.fingerprint,
        }


def request_retry(
    exc: BaseException, delay: float | None, attempts: float | None = None, changes: MessageChanges | None = None
) -> None:
    """Attach the handler's requested delay, total number of attempts and message changes to `exc`.

    None defers to the policy. A permanent error remains permanent.
    """
    BaseException.__setattr__(exc, _RETRY_REQUEST, (delay, attempts, changes))


#: An exception's kind and requested delay.
_Classification = tuple[Kind, float | None]


def classify(
    exc: BaseException,
    permanent: ErrorMatchers = (),
    unknown: ErrorMatchers = (),
    retry: ErrorMatchers | None = None,
) -> Failure:
    """Classify a handler's exception. Never raises.

    The outermost recognized exception decides. The search follows `__cause__`, an unsuppressed `__context__`, `.orig`
    and the members of groups. An unrecognized error is transient.

    Args:
        exc: The exception.
        permanent: Errors that are never retried. They do not count as a `__context__`: a handler that has caught one
            may have failed in its next call.
        unknown: Errors that leave the outcome of an external call unknown.
        retry: If set, only these errors and explicit retries are transient.
    """
    try:
        kind, delay = _find_kind(exc, permanent, unknown, retry)
    except BaseException:  # retrying is the safe default
        kind = Kind.transient
        delay = None
    requested_delay, attempts, changes = _get_retry_request(exc)
    named = find_real_error(exc, lambda member: _find_kind(member, permanent, unknown, retry)[0] is kind)
    return Failure(
        kind=kind,
        error_type=type_name(named),
        message=safe_str(named),
        traceback=_format(exc),
        fingerprint=fingerprint(named),
        frames=_find_frames(exc, named),
        stack=capture_stack(exc),
        delay=delay if requested_delay is None else requested_delay,
        attempts=attempts,
        changes=changes,
        holds=_find_holds(exc) if kind is Kind.retry_later else frozenset(),
    )


def find_real_error(exc: BaseException, is_decisive: Callable[[BaseException], bool] | None = None) -> BaseException:
    """Return the error that a plain exception group stands for, or else `exc`. Never raises.

    That is its first member that `is_decisive`, or else its first. A subclass of a group has a telling name of its own.
    """
    with suppress(BaseException):  # the application's exception or `is_decisive` can raise anything
        while type(exc) is ExceptionGroup or type(exc) is BaseExceptionGroup:
            members: Sequence[BaseException] = exc.exceptions
            exc = next(filter(is_decisive, members), members[0]) if is_decisive and len(members) > 1 else members[0]
    return exc


def _find_frames(exc: BaseException, named: BaseException) -> tuple[str, ...]:
    """Return the application's frames of `exc`, followed by those of its member `named` if it is a group."""
    try:
        frames = list_frames(exc) + ([] if named is exc else list_frames(named))
        # An error that the harness has raised in place of the handler's has no such frames.
        frames = frames or next(filter(None, (list_frames(cause) for cause in _causes(named))), [])
    except BaseException:
        return ()
    return tuple(frames[-_MAX_LOGGED_FRAMES:])


def has_requested_retry(exc: BaseException) -> bool:
    """Return whether `request_retry` was applied to `exc`."""
    return _RETRY_REQUEST in vars(exc)


def _find_holds(exc: BaseException) -> frozenset[str]:
    holds: set[str] = set()
    with suppress(BaseException):  # the application's exception can raise anything when it is read
        for inner in _causes(exc):
            holds.update(inner.holds if isinstance(inner, RetryLater) else ())
            holds.update(*map(_find_holds, inner.exceptions if isinstance(inner, BaseExceptionGroup) else ()))
    return frozenset(holds)


def _find_kind(
    exc: BaseException, permanent: ErrorMatchers, unknown: ErrorMatchers, retry: ErrorMatchers | None
) -> _Classification:
    if _is_validation_failure(exc):
        return Kind.invalid, None
    classification = _classify_chain(exc, permanent, unknown, retry or ())
    if classification is not None:
        return classification
    is_final = retry is not None and not hasattr(exc, _RETRY_REQUEST)
    return (Kind.permanent if is_final else Kind.transient), None


def _get_retry_request(exc: BaseException) -> tuple[float | None, float | None, MessageChanges | None]:
    try:
        delay, attempts, changes = BaseException.__getattribute__(exc, _RETRY_REQUEST)
        return delay, attempts, changes
    except AttributeError:
        return None, None, None


def _classify_chain(
    exc: BaseException, permanent: ErrorMatchers, unknown: ErrorMatchers, retry: ErrorMatchers
) -> _Classification | None:
    explicit = set(map(id, _causes(exc, with_context=False)))
    in_context = tuple(entry for entry in permanent if isinstance(entry, AlsoInContext))
    for inner in _causes(exc):
        final = permanent if id(inner) in explicit else in_context
        found = _classify_one(inner, final, unknown, retry)
        if found is None and isinstance(inner, BaseExceptionGroup):
            found = _classify_group([_classify_chain(member, final, unknown, retry) for member in inner.exceptions])
        if found is not None:
            return found
    return None


def _classify_one(
    exc: BaseException, permanent: ErrorMatchers, unknown: ErrorMatchers, retry: ErrorMatchers
) -> _Classification | None:
    if isinstance(exc, Cancelled):
        return Kind.revoked, None
    if isinstance(exc, Permanent | UsageError):
        return Kind.permanent, None
    if isinstance(exc, RetryLater):
        return Kind.retry_later, exc.delay
    if isinstance(exc, NotReady):
        return Kind.not_ready, None
    if isinstance(exc, OutcomeUnknown):
        return Kind.outcome_unknown, None
    if any(kind.__name__ in _TIME_LIMITS for kind in type(exc).__mro__):
        return Kind.timed_out, None
    if any(_matches(exc, entry, "unknown=", if_unanswered=True) for entry in unknown):
        return Kind.outcome_unknown, None
    if any(_matches(exc, entry, "permanent=") for entry in permanent):
        return Kind.permanent, None
    if any(_matches(exc, entry, "retry=") for entry in retry):
        return Kind.transient, None
    return None


def matches(exc: BaseException, errors: ErrorMatchers) -> bool:
    """Return whether an exception or one of its causes is among `errors`, the value of `retry=`."""
    return any(_matches(inner, entry, "retry=") for inner in _causes(exc) for entry in errors)


def is_among(exc: BaseException, errors: ErrorMatchers) -> bool:
    """Return whether an exception itself is among `errors`, the value of `permanent=`."""
    return any(_matches(exc, entry, "permanent=") for entry in errors)


def _matches(exc: BaseException, entry: ErrorMatcher, option: str, *, if_unanswered: bool = False) -> bool:
    """Return whether `entry` matches, or `if_unanswered` for a predicate that returns an awaitable."""
    try:
        if isinstance(entry, type):
            return isinstance(exc, entry)
        return bool(require_value(entry(exc), f"A predicate in {option}"))
    except NotAwaited:
        return if_unanswered
    except Exception:  # a broken predicate must not dead-letter the job
        return False


def _classify_group(members: list[_Classification | None]) -> _Classification | None:
    """Return the most severe classification. `not_ready` uses no attempt, so it requires all members to agree."""
    classified = [member for member in members if member is not None]
    for kind in (Kind.outcome_unknown, Kind.revoked, Kind.permanent, Kind.timed_out, Kind.retry_later):
        delays = [delay or 0.0 for found, delay in classified if found is kind]
        if delays:
            return kind, max(delays) if kind is Kind.retry_later else None
    if not classified or len(classified) < len(members):
        return None
    return (Kind.transient if (Kind.transient, None) in classified else Kind.not_ready), None


def _causes(exc: BaseException, *, with_context: bool = True) -> Iterator[BaseException]:
    """Yield the exception and its causes, nearest first, each once."""
    todo = [exc]
    seen = {id(exc)}
    for current in todo:
        yield current
        context = current.__context__ if with_context and not current.__suppress_context__ else None
        for inner in (current.__cause__, _orig(current), context):
            if isinstance(inner, BaseException) and id(inner) not in seen and len(todo) < _MAX_CAUSES:
                seen.add(id(inner))
                todo.append(inner)


def _orig(exc: BaseException) -> object:
    """Return the driver's exception from a SQLAlchemy wrapper."""
    try:
        return getattr(exc, "orig", None)
    except BaseException:
        return None


def _is_validation_failure(exc: BaseException) -> bool:
    """Return whether `exc` comes from validating this job's message.

    A handler can raise `InvalidPayload` too, for example by enqueuing another job. The traceback then has an
    application frame below a harness frame.
    """
    if type(exc) is not InvalidPayload:
        return False
    if exc.__traceback__ is None:
        return True
    harness_seen = False
    for frame, _ in traceback.walk_tb(exc.__traceback__):
        filename = frame.f_code.co_filename
        if filename.startswith(HARNESS_FOLDER):
            harness_seen = True
        elif harness_seen and is_application_file(filename):
            return False
    return harness_seen


def has_crashed(failures: Iterable[FailureRecord]) -> bool:
    """Return whether a job's stored failures show a run that was cut off, which uses no attempt."""
    return any(failure["kind"] == Kind.crashed or "after_crash" in failure for failure in failures)


def _format(exc: BaseException) -> str:
    try:
        return format_traceback(exc)
    except BaseException:
        return f"{type_name(exc)}: the traceback could not be formatted"

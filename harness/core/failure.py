"""From an exception to a failure (`classify`), and the reasons why a job is dead (`Reason`)."""

import hashlib
import inspect
import opcode
import re
import sys
import sysconfig
import textwrap
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from types import TracebackType
from typing import Any

from harness.core.errors import InvalidPayload, NotReady, OutcomeUnknown, Permanent, RetryLater, UsageError
from harness.core.statements import describe_statement
from harness.core.text import bounded, safe_str, type_name

NAME_BYTES = 255
MESSAGE_BYTES = 4 * 1024
TRACEBACK_BYTES = 16 * 1024

Permanents = tuple[type[BaseException] | Callable[[BaseException], bool], ...]
"""What a job counts as permanent: exception types, and predicates that are asked about each cause in turn."""

# By name: core does not know billiard.
_TIME_LIMITS = frozenset({"SoftTimeLimitExceeded", "TimeLimitExceeded"})
_HARNESS = str(Path(__file__).resolve().parents[1]) + "/"
_STDLIB = sysconfig.get_paths()["stdlib"] + "/"
_MOST_CAUSES = 1000
#: So many frames of the project's own code are shown, the innermost ones.
MOST_FRAMES = 5
#: Frames of libraries, of Python itself and of the harness.
_FOREIGN = re.compile(r"site-packages|dist-packages|/lib/python\d|<frozen |/harness/(?:delivery|jobs|worker|core)/")
#: How Python says that a call does not fit its function. The second half is for functions that are written in C.
_MISFIT = re.compile(
    r"\S+ (missing .*required |takes .*\bargument|too many positional |(got )?multiple values for "
    r"|got an unexpected keyword |got some positional-only |expected .*\d arguments?, got \d)"
    r"|'.+' is an invalid keyword argument for "
)
#: The instruction of a call with `*` or `**`.
_UNPACKING_CALL = opcode.opmap["CALL_FUNCTION_EX"]
_RAISE = opcode.opmap["RAISE_VARARGS"]
_TAKES_ANY = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS
#: The attribute of an exception that `ask_retry` sets.
_ASKED = "_harness_asked"


class Kind(StrEnum):
    """What sort of failure it is. `decide` needs only this and the delay that a handler asked for."""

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
    """Why a job is dead. The values are stored: never rename one."""

    invalid_payload = "invalid_payload"
    """The arguments do not fit the handler's signature."""
    undecodable = "undecodable"
    """The message's body or shape could not be read."""
    unknown_task = "unknown_task"
    """No worker that received the message knows its task."""
    permanent = "permanent"
    """No attempt can succeed: the handler or an option of the job said so, or the code has a fault."""
    exhausted = "exhausted"
    """The last attempt failed as well."""
    crashed = "crashed"
    """Its process died, on the last attempt or too often."""
    timed_out = "timed_out"
    """The last attempt ran past its time limit."""
    not_ready = "not_ready"
    """What the job waits for was not there by the deadline."""
    too_old = "too_old"
    """Older than the fences that are kept: whether it ran before cannot be told."""
    conflict = "conflict"
    """Its id was used before, with other content."""
    expired = "expired"
    """Its `expires` had passed when it arrived."""
    revoked = "revoked"
    """It was revoked."""
    outcome_unknown = "outcome_unknown"
    """Whether the work took effect could not be found out."""
    broker = "broker"
    """The broker dead-lettered the message, or does not take this next step of a job."""


@dataclass(frozen=True, slots=True)
class Failure:
    """One failed attempt.

    The texts are cleaned and cut on the way in (UTF-8 bytes: type 255, message 4 KiB, traceback 16 KiB), so
    that PostgreSQL's `text` and `jsonb` take them. `fingerprint` is the same for failures of one type from
    one place in the code. `delay`, in seconds, and `attempts`, how many there may be in all, are set where the handler
    asked for them.
    """

    kind: Kind
    error_type: str
    message: str
    traceback: str = ""
    fingerprint: str = ""
    delay: float | None = None
    attempts: float | None = None

    def __post_init__(self) -> None:
        for name, limit in (("error_type", NAME_BYTES), ("message", MESSAGE_BYTES), ("fingerprint", NAME_BYTES)):
            object.__setattr__(self, name, bounded(getattr(self, name), limit))
        object.__setattr__(self, "traceback", bounded(self.traceback, TRACEBACK_BYTES, keep_end=True))

    def to_dict(self) -> dict[str, Any]:
        """The failure as a JSON object, for the list of failures of an inbox row or a dead letter."""
        return {
            "kind": self.kind.value,
            "error_type": self.error_type,
            "message": self.message,
            "traceback": self.traceback,
            "fingerprint": self.fingerprint,
        }


def ask_retry(exc: BaseException, delay: float | None, attempts: float | None = None) -> None:
    """Note on `exc` what its handler asked for: so many seconds until the next attempt, so many attempts in all.

    None leaves it to the policy. An `exc` that means the end of its job still does.
    """
    BaseException.__setattr__(exc, _ASKED, (delay, attempts))


#: What an exception means for its job, and the delay that it asks for.
_Meaning = tuple[Kind, float | None]


def classify(
    exc: BaseException,
    permanent: Permanents = (),
    unknown: Permanents = (),
    retry: Permanents | None = None,
    retry_bugs: bool = True,
) -> Failure:
    """What `exc` means for the job that raised it. Never raises, whatever the exception's own methods do.

    The first exception with a meaning decides, from the outermost to its causes (`__cause__`, `__context__` unless
    suppressed, `.orig`, the members of a group): the handler's last word counts. Without any the failure is transient.
    `unknown` and `retry` are matched as `permanent` is. `unknown`: whether the job took effect can't be told. `retry`:
    only these are transient, and what the handler asked to be tried again. `retry_bugs`: so are faults of the code.
    """
    try:
        kind, delay = _kind_of(exc, permanent, unknown, retry, retry_bugs)
    except BaseException:  # a retry is the answer that loses nothing
        kind, delay = Kind.transient, None
    asked, attempts = _asked(exc)
    return Failure(
        kind=kind,
        error_type=type_name(exc),
        message=safe_str(exc),
        traceback=_format(exc),
        fingerprint=_fingerprint(exc),
        delay=delay if asked is None else asked,
        attempts=attempts,
    )


def _kind_of(
    exc: BaseException, permanent: Permanents, unknown: Permanents, retry: Permanents | None, retry_bugs: bool
) -> _Meaning:
    if _refused_by_harness(exc):
        return Kind.invalid, None
    meaning = _meaning(exc, permanent, unknown, retry or ())
    if meaning is not None:
        return meaning
    is_final = (retry is not None and not hasattr(exc, _ASKED)) or (not retry_bugs and _is_bug(exc))
    return (Kind.permanent if is_final else Kind.transient), None


def _asked(exc: BaseException) -> tuple[float | None, float | None]:
    try:
        delay, attempts = BaseException.__getattribute__(exc, _ASKED)
        return delay, attempts
    except AttributeError:
        return None, None


def _meaning(exc: BaseException, permanent: Permanents, unknown: Permanents, retry: Permanents) -> _Meaning | None:
    for inner in _causes(exc):
        found = _meaning_alone(inner, permanent, unknown, retry)
        if found is None and isinstance(inner, BaseExceptionGroup):
            found = _meaning_of_group([_meaning(member, permanent, unknown, retry) for member in inner.exceptions])
        if found is not None:
            return found
    return None


def _meaning_alone(
    exc: BaseException, permanent: Permanents, unknown: Permanents, retry: Permanents
) -> _Meaning | None:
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
    if any(_matches(exc, entry) for entry in unknown):
        return Kind.outcome_unknown, None
    if any(_matches(exc, entry) for entry in permanent):
        return Kind.permanent, None
    if any(_matches(exc, entry) for entry in retry):
        return Kind.transient, None
    return None


def _matches(exc: BaseException, entry: type[BaseException] | Callable[[BaseException], bool]) -> bool:
    try:
        return isinstance(exc, entry) if isinstance(entry, type) else bool(entry(exc))
    except Exception:  # a predicate that fails has not said that the job is hopeless
        return False


def _meaning_of_group(members: list[_Meaning | None]) -> _Meaning | None:
    """Hopeless if one member is. "Not ready" spends no attempt, so all members must say it."""
    meanings = [member for member in members if member is not None]
    for kind in (Kind.outcome_unknown, Kind.permanent, Kind.timed_out, Kind.retry_later):
        delays = [delay or 0.0 for found, delay in meanings if found is kind]
        if delays:
            return kind, max(delays) if kind is Kind.retry_later else None
    if not meanings or len(meanings) < len(members):
        return None
    return (Kind.transient if (Kind.transient, None) in meanings else Kind.not_ready), None


def _causes(exc: BaseException) -> Iterator[BaseException]:
    """The exception and what led to it, nearest first, each once."""
    todo, seen = [exc], {id(exc)}
    for current in todo:
        yield current
        context = None if current.__suppress_context__ else current.__context__
        for inner in (current.__cause__, _orig(current), context):
            if isinstance(inner, BaseException) and id(inner) not in seen and len(todo) < _MOST_CAUSES:
                seen.add(id(inner))
                todo.append(inner)


def _orig(exc: BaseException) -> object:
    """The driver's exception inside a wrapper of SQLAlchemy."""
    try:
        return getattr(exc, "orig", None)
    except BaseException:
        return None


def _refused_by_harness(exc: BaseException) -> bool:
    """Did the harness itself refuse the arguments?

    A handler may raise the same type, or call another job's signature. Then a frame of the user's code stands below one
    of the harness.
    """
    if type(exc) is not InvalidPayload:
        return False
    if exc.__traceback__ is None:
        return True
    harness_seen = False
    for filename, _ in _frames(exc.__traceback__):
        if filename.startswith(_HARNESS):
            harness_seen = True
        elif harness_seen and is_users(filename):
            return False
    return harness_seen


def _is_bug(exc: BaseException) -> bool:
    """Has the project's own code a fault that no attempt can mend: an unknown name, or a call that fits no function?

    Errors about None, and about a variable that was not set, are none: so looks a row that is not committed yet. Nor is
    what was handled before this error came (`__context__`).
    """
    todo = [exc]
    for error in todo:
        misfit = type(error) is TypeError and _MISFIT.match(str(error)) is not None
        if (misfit or type(error) is NameError) and _is_raised_by_project(error):
            return True
        inner = error.exceptions if isinstance(error, BaseExceptionGroup) else (error.__cause__,)
        todo += [one for one in inner if one is not None and len(todo) < _MOST_CAUSES]
    return False


def _is_raised_by_project(exc: BaseException) -> bool:
    """Was it raised in a module of the project: not in a library, nor in code that came as data (`eval`)?

    Where the arguments of a call came as data (`Order(**found)`), they may fit the next time.
    """
    tracebacks = []
    tb = exc.__traceback__
    while tb is not None:
        tracebacks.append(tb)
        tb = tb.tb_next
    for tb in reversed(tracebacks):
        frame, code = tb.tb_frame, tb.tb_frame.f_code
        instruction = code.co_code[tb.tb_lasti]
        unpacks = instruction == _UNPACKING_CALL
        if code.co_filename.startswith(_HARNESS) or (unpacks and code.co_flags & _TAKES_ANY):
            continue  # as a decorator does, it hands on what its caller gave
        module = sys.modules.get(str(frame.f_globals.get("__name__")))
        is_in_module = getattr(module, "__file__", None) == code.co_filename
        # What the project raises itself is an error that it has thought of.
        return is_in_module and is_users(code.co_filename) and not unpacks and instruction != _RAISE
    return False


def _fingerprint(exc: BaseException) -> str:
    """Hash the exception's type and the application statements that led to it, or else the last statement."""
    try:
        frames, tb = [], exc.__traceback__
        while tb is not None:
            frames.append((tb.tb_frame.f_code, tb.tb_lasti))
            tb = tb.tb_next
        own = [frame for frame in frames if is_users(frame[0].co_filename)] or frames[-1:]
        places = {f"{Path(code.co_filename).name}:{code.co_name}:{describe_statement(code, at)}" for code, at in own}
        place = " ".join(sorted(places)) or ":"
    except BaseException:
        place = ":"
    return hashlib.sha256(f"{type_name(exc)} {place}".encode("utf-8", "replace")).hexdigest()[:16]


def _frames(tb: TracebackType | None) -> Iterator[tuple[str, str]]:
    """File and function of each frame, outermost first."""
    while tb is not None:
        code = tb.tb_frame.f_code
        yield code.co_filename, code.co_name
        tb = tb.tb_next


def is_users(filename: str) -> bool:
    """Is it a file of the project: neither the harness's, nor Python's, nor that of an installed package?"""
    installed = "/site-packages/" in filename or "/dist-packages/" in filename
    return not (installed or filename.startswith((_HARNESS, _STDLIB, "<")))


def _format(exc: BaseException) -> str:
    try:
        return "".join(traceback.format_exception(exc))
    except BaseException:
        return f"{type_name(exc)}: the traceback could not be written"


def own_frames(text: str) -> str:
    """The frames of a traceback that are of the project's own code, without those of libraries; '' if none are."""
    frames = re.findall(r'^  File "[^"\n]+", line \d+.*(?:\n    .*)*', text, re.MULTILINE)
    own = [frame for frame in frames if not _FOREIGN.search(frame.partition("\n")[0])]
    return textwrap.dedent("\n".join(own[-MOST_FRAMES:]))

"""Sanitize and format strings for PostgreSQL and logs, and generate IDs."""

import os
import re
import sys
import threading
import time
import uuid
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from itertools import pairwise

from harness.core.forks import after_fork, detect_fork
from harness.deprecated.modules import get_released_module

#: Integers with at least this many bits are formatted in hexadecimal.
MAX_DECIMAL_BITS = 10_000
_UNSTORABLE = re.compile("[\x00\ud800-\udfff]")
_CUT = "…"
_CUT_OUT = "\n… cut …\n"
#: Greedy, because an unescaped password may contain `/` or `@`. The placeholder in our own messages is exempt.
_BEFORE_HOST = re.compile(r"(?<=://)(?!user:password@host\b)([^/\s:@]*):[^\s]*@")
_IN_QUERY = re.compile(r"([?&](?:ssl)?password=)[^&\s]*", re.IGNORECASE)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_COUNTER_BITS = 42
_TAIL_BITS = 32
_IDEMPOTENCY = uuid.UUID("b3b1c1f4-6d0b-5d35-9c5e-2f6f0f6f3c51")


def pluralize(count: int, noun: str, separator: str = ",") -> str:
    """Format a count with its noun: `1 job`, `1,284 deliveries`. `separator` groups the thousands."""
    several = f"{noun[:-1]}ies" if noun.endswith("y") and noun[-2:-1] not in "aeiou" else f"{noun}s"
    return f"{count:{separator}.0f} {noun if count == 1 else several}"


def format_rate(value: float) -> str:
    """Format as `1,284.5`. A rare event does not appear as none."""
    return "< 0.1" if 0 < value < 0.05 else f"{value:,.1f}"


def format_share(value: float | None) -> str:
    """Format as `2.5%`, or `–` if unknown. A rare event does not appear as none."""
    return "–" if value is None else "< 0.1%" if 0 < value < 0.0005 else f"{value:.1%}"


def summarize_error(error: BaseException, longest: int = 300) -> str:
    """Return the start of an error's first line without passwords, or else the name of its class."""
    return masked((str(error).strip().splitlines() or [type(error).__name__])[0])[:longest]


def clean(text: str) -> str:
    """Replace NUL and lone surrogates, which PostgreSQL rejects, with U+FFFD."""
    if type(text) is str and text.isascii() and "\0" not in text:
        return text
    # The round trip turns a `str` subclass into a plain `str`.
    plain = str.encode(text, "utf-8", "surrogatepass").decode("utf-8", "surrogatepass")
    return _UNSTORABLE.sub("\ufffd", plain)


def bounded(text: str, limit: int, *, keep_end: bool = False) -> str:
    """Clean `text` and truncate it to `limit` bytes of UTF-8.

    With `keep_end`, the middle is removed instead of the end, which suits tracebacks.
    """
    plain = clean(text)
    if len(plain) * 4 <= limit:  # a character takes at most four bytes
        return plain
    data = plain.encode()
    if len(data) <= limit:
        return plain
    mark = _CUT_OUT if keep_end else _CUT
    remaining = limit - len(mark.encode())
    if remaining < 0:
        return data[:limit].decode(errors="ignore")
    head = remaining // 4 if keep_end else remaining
    tail = data[len(data) - (remaining - head) :]
    return data[:head].decode(errors="ignore") + mark + tail.decode(errors="ignore")


def safe_str(value: object) -> str:
    """Return `str(value)`, or a placeholder with the type's name if that raises."""
    try:
        return clean(str(value))
    except BaseException:  # a broken __str__ must not prevent recording the failure
        return f"<{type_name(value)}: str() failed>"


def safe_repr(value: object) -> str:
    """Return `repr(value)`, or a placeholder with the type's name if that raises."""
    try:
        return clean(repr(value))
    except BaseException:
        return f"<{type_name(value)}: repr() failed>"


def type_name(value: object) -> str:
    """Return the value's type as `module.Class`, omitting `builtins`. Never raises."""
    return class_name(type(value))


def short_type(error_type: str) -> str:
    """Return an exception's class name without its module."""
    return error_type.rpartition(".")[2]


def class_name(kind: type) -> str:
    """Return a class's name in the format of `type_name`."""
    try:
        module = "" if kind.__module__ == "builtins" else f"{get_released_module(kind)}."
        return clean(f"{module}{kind.__qualname__}")
    except BaseException:
        return "<unnamed type>"


def format_int(value: int) -> str:
    """Format an integer, in hexadecimal if it is too long for Python's decimal conversion."""
    return int.__repr__(value) if value.bit_length() < MAX_DECIMAL_BITS else hex(value)


def masked(text: str) -> str:
    """Replace each password in a URL's authority or query string with `***`."""
    return _IN_QUERY.sub(r"\1***", _BEFORE_HOST.sub(r"\1:***@", text))


# Commands in messages

_APP = re.compile(r"-A yourapp(?![\w.:])")
#: Set by another front end to the app's name and the command that replaces `celery -A app`.
LAUNCHER: ContextVar[tuple[str, str] | None] = ContextVar("launcher", default=None)


def with_app(text: str) -> str:
    """Replace `-A yourapp` with this process's app, so that commands in messages can be pasted into a shell."""
    if launcher := LAUNCHER.get():
        text = text.replace("celery -A yourapp harness", f"{launcher[1]} harness")
    return _APP.sub(lambda _: f"-A {_app_name()}", text) if "yourapp" in text else text


def with_dev_hint(text: str) -> str:
    """Add the likely cause to an error about a server, if `harness dev` runs here and this shell does not use it."""
    if os.path.isfile(".harness/env") and "HARNESS_DEV_FOLDER" not in os.environ:
        return f"{text} To use the servers of the `dev` command running in this folder: . .harness/env"
    return text


def _app_name() -> str:
    """Return the `-A` argument of this process or of its worker."""
    if launcher := LAUNCHER.get():
        return launcher[0]
    for word, after in pairwise([*sys.argv[1:], ""]):
        if word in ("-A", "--app"):
            return after
        if word.startswith(("--app=", "-A")):
            return word.removeprefix("--app=").removeprefix("-A")
    return os.environ.get("CELERY_APP") or "yourapp"


# IDs


def idempotency_key(consumer: str, job_id: str) -> str:
    """Return a UUIDv5 that is stable across a job's attempts and differs between consumers.

    It is always 36 ASCII characters, so HTTP headers and payment providers accept it.
    """
    return str(uuid.uuid5(_IDEMPOTENCY, f"{consumer}\0{job_id}"))


def uuid7() -> str:
    """Return a new UUIDv7 (RFC 9562), greater than any earlier one from this process.

    Time-ordered IDs append to an index and reveal their age.
    """
    detect_fork()
    millisecond, counter = _clock.tick()
    tail = int.from_bytes(os.urandom(_TAIL_BITS // 8))
    value = (millisecond & ((1 << 48) - 1)) << 80
    value |= 0x7 << 76 | (counter >> 30) << 64
    value |= 0b10 << 62 | (counter & ((1 << 30) - 1)) << 32 | tail
    return str(uuid.UUID(int=value))


def ordered_id() -> str:
    """Return a time-ordered UUID for a job that may be sent much later, such as a step of a chain.

    It has the layout of `uuid7` but version 8, because the time in a UUIDv7 counts as the job's send time.
    """
    text = uuid7()
    return f"{text[:14]}8{text[15:]}"


def uuid7_time(s: str) -> datetime | None:
    """Return the UTC timestamp of a UUIDv7, or None if `s` is not one.

    Hyphens are required, because 32 bare hexadecimal digits may be a hash.
    """
    if not isinstance(s, str) or len(s) != 36:
        return None
    try:
        value = uuid.UUID(s)
        if str(value) != s.lower() or value.version != 7:
            return None
        return _EPOCH + timedelta(milliseconds=value.int >> 80)
    except (ValueError, OverflowError):
        return None


class _Clock:
    """A millisecond timestamp and counter that always increase, even if the system clock goes back."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.millisecond = 0
        self.counter = 0

    def tick(self) -> tuple[int, int]:
        with self.lock:
            now = time.time_ns() // 1_000_000
            self.counter += 1
            if now > self.millisecond or self.counter >> _COUNTER_BITS:
                self.millisecond = max(now, self.millisecond + 1)
                # The top bit starts at 0, which leaves the counter room for 2^41 ids in one millisecond.
                self.counter = int.from_bytes(os.urandom(6)) >> (48 - _COUNTER_BITS + 1)
            return self.millisecond, self.counter


_clock = _Clock()


def _after_fork() -> None:
    """Reset the counter and the lock, which another thread may have held during the fork."""
    global _clock
    _clock = _Clock()


after_fork(_after_fork)

"""Generate time-ordered job IDs and idempotency keys."""

import os
import threading
import time
import uuid
from datetime import UTC, datetime, timedelta

from harness.core.forks import after_fork, detect_fork

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_COUNTER_BITS = 42
_TAIL_BITS = 32
_IDEMPOTENCY = uuid.UUID("b3b1c1f4-6d0b-5d35-9c5e-2f6f0f6f3c51")


def idempotency_key(consumer: str, job_id: str) -> str:
    """Return a UUIDv5 that is stable across a job's attempts and differs between consumers.

    It is always 36 ASCII characters, so HTTP headers and payment providers accept it.
    """
    return str(uuid.uuid5(_IDEMPOTENCY, f"{consumer}\0{job_id}"))


def uuid7() -> str:
    """Return a new UUIDv7 (RFC 9562), greater than any earlier one from this process.

    Time-ordered IDs append to an index and reveal their age. `uuid.uuid7` takes no lock, and after the clock has gone
    back it adds a millisecond for each ID, which would misstate a job's send time.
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
    except ValueError, OverflowError:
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

"""Read the values of an operator's request, for the CLI, the API, the forms, Python callers and Django's admin.

Each function takes the name under which its caller knows the value, and raises `InvalidRequest`.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta, tzinfo
from typing import Any
from uuid import UUID

from celery import Task

from harness.core.durations import clamp_time, coerce_duration, parse_duration, parse_time, reject_months
from harness.core.errors import UsageError
from harness.core.job_ids import normalize_id
from harness.core.text import clean, safe_repr
from harness.outcomes.state import DEAD_LETTER_STATUSES

#: The largest ID, limit or offset. The sum of two still fits PostgreSQL's bigint.
LARGEST = 2**62 - 1
#: The pace of a bulk replay unless its operator sets one: dead letters per second, and the failures that stop it.
DEFAULT_RATE = 10.0
DEFAULT_STOP_AFTER = 5
MAX_RATE = 10_000
#: The longest age or wait, in seconds.
_MAX_SECONDS = 10**10

#: The IDs of selected rows, each with the count that its page showed, if that is known: a dead letter's replays, or
#: a waiting job's failed attempts. An action leaves a row alone if its count has changed.
Selection = dict[int, int | None]


class InvalidRequest(UsageError, ValueError):
    """A value is invalid. As a ValueError, pydantic reports it with its place in the request."""


def _reject(name: str, expected: str, value: object, advice: str = "") -> InvalidRequest:
    return InvalidRequest(f"{name} must be {expected}, got {safe_repr(value)}. {advice}".rstrip())


def read_text(value: object, name: str, *, may_be_empty: bool = False) -> str:
    """Return a string that PostgreSQL can store."""
    if not isinstance(value, str) or not (may_be_empty or value.strip()):
        raise _reject(name, "a string" if may_be_empty else "a non-empty string", value)
    if clean(value) != value:
        raise _reject(name, "free of NUL and lone surrogates", value)
    return str.__str__(value)


def read_flag(value: object, name: str) -> bool:
    """Return a boolean. Nothing is converted, because a form's "false" would count as true."""
    if not isinstance(value, bool):
        raise _reject(name, "True or False", value)
    return value


def read_choice[Choice: str](value: object, name: str, choices: Iterable[Choice]) -> Choice:
    """Return the choice that a value names, in any case."""
    by_name = {str(each): each for each in choices}
    if not isinstance(value, str) or value.lower() not in by_name:
        raise _reject(name, f"one of {', '.join(by_name)}", value)
    return by_name[value.lower()]


def read_status(value: object) -> str | None:
    """Return the status of dead letters to filter by, or None for `all`."""
    status = read_choice(value, "status", [*DEAD_LETTER_STATUSES, "all"])
    return None if status == "all" else status


def read_pair(text: str, separator: str) -> tuple[str, str]:
    """Return the name and the value of an argument to search for."""
    name, found, value = text.partition(separator)
    if not (name and found):
        raise _reject("argument", f"a name{separator}value pair, such as account_id{separator}7", text)
    return name, value


# -- numbers and IDs ---------------------------------------------------------------------------------------------------


def parse_number(text: str) -> int | None:
    """Return the number that a URL or a form spells, or None if it is anything else or too large to store."""
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else None


def read_number(text: str | None, name: str) -> int | None:
    """Return the number in a field, or None if it is empty."""
    if not text or not text.strip():
        return None
    if (number := parse_number(text.strip())) is None:
        raise _reject(name, "a whole number", text)
    return number


def read_count(value: object, name: str) -> int:
    """Return a number of rows."""
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise _reject(name, "a non-negative integer", value)
    return min(value, LARGEST)


def read_rate(rate: float, name: str) -> float:
    """Return the dead letters per second of a bulk operation."""
    if not 0 < rate <= MAX_RATE:
        raise _reject(name, f"above 0 and at most {MAX_RATE:,} per second", rate)
    return rate


def read_selection(values: Iterable[str]) -> Selection:
    """Return the rows that a form names as `ID:count`, by ascending ID. One value may hold several."""
    items = (item.partition(":") for several in values for item in several.split())
    selection = {read_number(key, "id") or 0: read_number(seen, "seen") for key, _, seen in items}
    return dict(sorted(selection.items()))


def read_letter_id(letter_id: object) -> int:
    """Return an ID that is given as an integer or as its digits. One that is out of range becomes the unused 0."""
    if isinstance(letter_id, str) and re.fullmatch(r"[0-9]{1,100}", letter_id):
        letter_id = int(letter_id)
    if isinstance(letter_id, bool) or not isinstance(letter_id, int):
        advice = "To find that of a job, call list(job_id=…)."
        raise _reject("letter_id", "the integer .id of one dead letter", letter_id, advice)
    return letter_id if 0 < letter_id <= LARGEST else 0


def read_job_id(job_id: object) -> str:
    """Return the text of a job's ID."""
    if not isinstance(text := normalize_id(job_id), str):
        raise _reject("job_id", "a string, such as the .id of what delay() returns, an integer or a UUID", job_id)
    return str(text)


def read_task(task: Any) -> str | None:
    """Return the name of a task, or None if it is None."""
    if task is None:
        return None
    if not isinstance(task, Task | str):
        raise _reject("task", "a task or its name", task)
    return read_text(task if isinstance(task, str) else task.name, "task", may_be_empty=True)


def read_tenant(tenant: object, *, may_be_empty: bool = False) -> str:
    """Return a tenant as it is stored."""
    if isinstance(tenant, bool) or not isinstance(tenant, str | int | UUID):
        raise _reject("tenant", "a string, an integer or a UUID", tenant, "To reach every tenant, leave it out.")
    text = tenant if isinstance(tenant, str) else str(tenant)  # str() of an enum is its name
    return read_text(text, "tenant", may_be_empty=may_be_empty)


# -- times -------------------------------------------------------------------------------------------------------------


def read_seconds(text: str, name: str) -> float:
    """Return the seconds in a number or a duration."""
    reject_months(text)
    with suppress(ValueError):
        if 0 < (seconds := float(coerce_duration(text) or 0)) < _MAX_SECONDS:
            return seconds
    raise _reject(name, "a number of seconds or a duration such as 1h 30m", text)


def read_time(value: object, name: str) -> datetime | None:
    """Return a time that has a zone, or None if it is None."""
    if value is not None and (not isinstance(value, datetime) or value.utcoffset() is None):
        raise _reject(name, "a datetime with a time zone", value)
    return value


def read_past_time(text: str, name: str, now: datetime, zone: tzinfo) -> datetime:
    """Return the time that an age names, or a time that is in `zone` unless it names one."""
    reject_months(text)
    with suppress(ValueError):
        return now - timedelta(seconds=parse_duration(text))
    try:
        at = parse_time(text)
    except ValueError:
        raise _reject(name, "an age or a time, such as 2h or 2027-01-02 18:00", text) from None
    return clamp_time(at if at.tzinfo else at.replace(tzinfo=zone))

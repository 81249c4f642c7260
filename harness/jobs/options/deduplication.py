"""`consumer=` and `remember=`: under which name, and for how long, job IDs are deduplicated."""

import math
from datetime import timedelta
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator

from harness.jobs.options.option import Option
from harness.jobs.options.values import printable

_DAY = 86_400.0
_CENTURY = 100 * 366 * 86_400.0


def _as_seconds(value: Any) -> Any:
    if value == "forever":
        return math.inf
    return value.total_seconds() if isinstance(value, timedelta) else value


def _check_retention(seconds: float | None) -> float | None:
    if not (seconds in (None, math.inf) or _DAY <= seconds <= _CENTURY):
        raise ValueError
    return seconds


CONSUMER = Option(
    name="consumer",
    type=Annotated[str, AfterValidator(printable(255))] | None,
    default=None,
    expected="a printable string of 1 to 255 bytes, or None for the task's name",
    doc="the name under which job IDs are deduplicated. Defaults to the task name; keep it across a rename.",
    shares_transaction=True,
    fields=lambda name, it: {"consumer": f"{it.job.harness.settings.service}/{name or it.name}"},
)
REMEMBER = Option(
    name="remember",
    type=Annotated[float | None, BeforeValidator(_as_seconds), AfterValidator(_check_retention)],
    default=None,
    expected='a number of seconds or a timedelta, from a day to a hundred years; or "forever"',
    doc='how long a finished job\'s ID is deduplicated, as seconds, a `timedelta` or `"forever"`. Defaults to '
    "`harness_processed_ttl`. A change does not affect jobs that have already run.",
    shares_transaction=True,
    fields=lambda seconds, it: {"remember": it.job.harness.fence_retention(it.name, seconds)},
)

"""The options that apply to a delivery, in its order: publishing, expiry, deduplication, arguments and time limits."""

import math
from datetime import timedelta
from typing import Annotated, Any, Literal, get_args

from celery import Task
from pydantic import AfterValidator, BeforeValidator, NonNegativeFloat, PositiveInt

from harness.arguments.hints import read_signature
from harness.core.errors import ConfigError, UsageError
from harness.delivery.types import OnDead
from harness.jobs.options.option import Definition, NewOption, Option, no_fields
from harness.jobs.options.values import Flag, printable

_DAY = 86_400.0
_CENTURY = 100 * 366 * 86_400.0
ON_DEAD = Option(
    name="on_dead",
    type=OnDead,
    default="go_on",
    expected=f"one of {', '.join(get_args(OnDead))}",
    doc='whether later jobs with the same `ordering_key` continue after a dead letter (`"go_on"`, the default) or '
    'wait until it is closed (`"block"`).',
    shares_transaction=True,
)
MAX_IN_FLIGHT = Option(
    name="max_in_flight",
    type=PositiveInt | None,
    default=None,
    expected="a whole number above 0, or None",
    doc="maximum number of inbox rows published but not finished. Defaults to `harness_max_in_flight`.",
    shares_transaction=True,
)
ON_EXPIRED = NewOption(
    name="on_expired",
    type=Literal["dead_letter", "drop"],
    default="dead_letter",
    expected='"dead_letter" or "drop"',
    doc='set to `"drop"` to let the job expire without a dead letter, as a plain task does. This suits a sweep whose '
    "next run does the same work. A retry that expires always leaves one.",
    shares_transaction=True,
    fields=lambda value, definition: {"drops_expired": value == "drop"},
)
ON_CONFLICT = NewOption(
    name="on_conflict",
    type=Literal["dead_letter", "drop"],
    default="dead_letter",
    expected='"dead_letter" or "drop"',
    doc='set to `"drop"` to treat a known ID as a duplicate whatever its arguments, as for a webhook\'s event ID. The '
    "SQL function `enqueue` still compares them.",
    shares_transaction=True,
    fields=lambda value, definition: {"drops_conflicts": value == "drop"},
)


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


def _check_call(is_injected: bool, definition: Definition) -> None:
    """Reject a `__call__` that names an injected parameter, unless the job or a base class has set the option."""
    owners = [owner for owner in definition.job.__mro__ if not owner.__module__.startswith("harness.")]
    classes = [vars(owner) for owner in owners if owner is not Task]
    if any("inject_into_call" in attributes for attributes in classes):
        return
    for call in (attributes["__call__"] for attributes in classes if "__call__" in attributes):
        if names := sorted(read_signature(call).parameters.keys() & definition.signature.injected):
            raise UsageError(
                f"{definition.name}: {call.__qualname__} has the parameter {names[0]!r}, but receives only the "
                "arguments that were sent. Set inject_into_call = True on that class."
            )


VALIDATE = Option(
    name="validate",
    type=Flag,
    default=True,
    expected="True or False",
    doc="set to `False` to pass arguments through without checking or converting them.",
    shares_transaction=True,
    fields=no_fields,
    attribute="_validate_arguments",
)
INJECT_INTO_CALL = Option(
    name="inject_into_call",
    type=Flag,
    default=False,
    expected="True or False",
    doc="set to `True` if a custom `__call__` needs the injected arguments and the defaults. It must pass them on.",
    check=_check_call,
    shares_transaction=True,
    fields=no_fields,
    from_plain_classes=True,
)


def _check_soft_limit(soft: float | None, definition: Definition) -> None:
    """Reject a soft time limit above the hard one, because Celery would not send the job."""
    job = definition.job
    hard = job.time_limit
    conf = job.app.conf
    if not soft or not hard or soft <= hard:
        return
    if soft == conf.task_soft_time_limit and hard != conf.task_time_limit:
        # The global soft limit does not apply to a job whose own hard limit is shorter.
        job.soft_time_limit = None
        return
    raise ConfigError(
        f"Job {job.name}: the soft time limit ({soft:g} s) exceeds the hard time limit ({hard:g} s), so Celery would "
        "not send it. Lower soft_time_limit= or task_soft_time_limit, or raise time_limit= or task_time_limit."
    )


TIME_LIMIT = Option(
    name="time_limit",
    type=NonNegativeFloat | None,  # 0 disables it, as in Celery
    default=None,
    expected="a number of seconds, or None",
    doc="Celery's hard time limit, in seconds.",
    shares_transaction=True,
    fields=no_fields,
    from_plain_classes=True,
)
SOFT_TIME_LIMIT = Option(
    name="soft_time_limit",
    type=NonNegativeFloat | None,
    default=None,
    expected="a number of seconds, or None",
    doc="Celery's soft time limit, in seconds. It cannot exceed the hard one.",
    shares_transaction=True,
    check=_check_soft_limit,
    fields=no_fields,
    from_plain_classes=True,
)

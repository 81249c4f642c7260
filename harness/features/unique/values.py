"""Define `Unique`, which configures the merging and debouncing of a job's sends."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import Literal

from harness.core.errors import UsageError
from harness.core.text import safe_repr

_YEAR = 366 * 86_400.0
#: The default `max_wait`, as a multiple of `debounce`.
MAX_WAIT_FACTOR = 10

#: The header that marks the edited copy of a unique job.
EDITED = "harness_edited"


@dataclass(frozen=True)
class Unique:
    """Merge the waiting jobs of one key into the newest, and run them one at a time. Pass it to a job as `unique=`.

    Args:
        key: A template such as `"doc:{doc_id}"`, or a function of some of the job's parameters. A function that returns
            None exempts the job. Defaults to all of the arguments. Keys are scoped by task and tenant.
        debounce: Seconds, or a timedelta, for which no job of the key must have arrived before one starts.
        max_wait: The longest time for which new arrivals can postpone the start. Defaults to ten times `debounce`.
        while_running: The handling of a job that arrives while its key is running: `"wait"` runs it afterwards, and
            `"skip"` drops it.

    Raises:
        UsageError: A value is invalid.
    """

    key: str | Callable[..., object] | None = None
    _: KW_ONLY
    debounce: float | timedelta = 0
    max_wait: float | timedelta | None = None
    while_running: Literal["wait", "skip"] = "wait"

    def __post_init__(self) -> None:
        if not (self.key is None or callable(self.key) or (isinstance(self.key, str) and self.key)):
            raise UsageError(
                f'Unique: key must be a template such as "doc:{{doc_id}}" or a function, got {safe_repr(self.key)}.'
            )
        if self.while_running not in ("wait", "skip"):
            raise UsageError(f'Unique: while_running must be "wait" or "skip", got {safe_repr(self.while_running)}.')
        debounce, max_wait = self.get_seconds()
        if self.max_wait is not None and not debounce:
            raise UsageError("Unique: max_wait= bounds a debounce. Set debounce=, or remove max_wait=.")
        if max_wait < debounce:
            raise UsageError(f"Unique: max_wait ({max_wait:g} s) cannot be less than debounce ({debounce:g} s).")

    def get_seconds(self) -> tuple[float, float]:
        """Return `debounce` and `max_wait` in seconds."""
        debounce = _as_seconds("debounce", self.debounce)
        return debounce, debounce * MAX_WAIT_FACTOR if self.max_wait is None else _as_seconds("max_wait", self.max_wait)

    def get_delay(self, since_first: float, since_last: float) -> float:
        """Return the seconds until a key's job may start, given the seconds since its first and last arrival."""
        debounce, max_wait = self.get_seconds()
        return max(0.0, min(debounce - since_last, max_wait - since_first))


def _as_seconds(name: str, value: object) -> float:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds <= _YEAR:
        raise UsageError(
            f"Unique: {name} must be a number of seconds or a timedelta, from 0 to a year, got {safe_repr(value)}."
        )
    return float(seconds)

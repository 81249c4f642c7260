"""`Limit`, a named bound on how many jobs run at once and on how often they start."""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import NamedTuple

from harness.core.durations import parse_duration
from harness.core.errors import UsageError
from harness.core.text import safe_repr

#: The largest concurrency and burst.
MAX_COUNT = 1_000_000
#: The shortest and longest time between two starts, in seconds. PostgreSQL's clock counts microseconds.
MIN_SPACING = 1e-6
MAX_SPACING = 366 * 86_400.0
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,99}", re.ASCII)
_RATE = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*/\s*([0-9.]*)\s*(\S.*)")
#: A limit's rate is parsed for every job, and must warn about its spelling only once.
_parse_period = lru_cache(parse_duration)


def parse_rate(rate: object) -> float:
    """Return the seconds between two starts at a rate such as `"10/s"` or `"100/5m"`. Raises ValueError."""
    if isinstance(rate, str) and (found := _RATE.fullmatch(rate)):
        with suppress(ValueError, ZeroDivisionError):
            spacing = _parse_period(f"{found[2] or 1}{found[3]}") / float(found[1])
            if MIN_SPACING <= spacing <= MAX_SPACING:
                return spacing
    raise ValueError(
        f'rate must be a positive number per period, such as "10/s", "5000/h" or "100/5m", from one a year to a '
        f"million a second; got {safe_repr(rate)}"
    )


@dataclass(frozen=True)
class Allowance:
    """The numbers of a limit, or those that an operator has set for one key. Raises ValueError for an invalid one."""

    concurrency: int | None = None
    rate: str | None = None
    burst: int | None = None

    def __post_init__(self) -> None:
        for name, count in (("concurrency", self.concurrency), ("burst", self.burst)):
            if count is not None and not (type(count) is int and 1 <= count <= MAX_COUNT):
                raise ValueError(f"{name} must be a whole number from 1 to {MAX_COUNT:,}, got {safe_repr(count)}")
        if self.rate is not None:
            parse_rate(self.rate)

    @cached_property
    def spacing(self) -> float | None:
        """The seconds between two starts, or None if there is no rate."""
        return None if self.rate is None else parse_rate(self.rate)

    @property
    def tolerance(self) -> float:
        """The seconds by which the burst lets starts run ahead of the rate."""
        return ((self.burst or 1) - 1) * (self.spacing or 0.0)

    def overridden_by(self, other: Allowance | None) -> Allowance:
        if other is None:
            return self
        return Allowance(other.concurrency or self.concurrency, other.rate or self.rate, other.burst or self.burst)

    def __str__(self) -> str:
        parts = (
            self.concurrency and f"{self.concurrency} at once",
            self.rate,
            self.burst and f"burst {self.burst}",
        )
        return ", ".join(part for part in parts if part)


@dataclass(frozen=True)
class Limit:
    """A limit that all workers of a service enforce together. Pass it to one or more jobs as `limits=[…]`.

    Args:
        name: Identifies the limit in commands and metrics. Jobs that use the same name share it.
        key: A template such as `"{org}"`, or a function of some of the job's parameters. Each key has its own
            allowance. `tenant` stands for the job's tenant, unless the job has a parameter of that name. A function
            that returns None exempts the job. Without a key, all jobs share one allowance.
        concurrency: The maximum number of jobs that run at once.
        rate: The maximum rate of starts, such as `"10/s"`, `"5000/h"` or `"100/5m"`. Every attempt counts.
        burst: The number of jobs that may start together after a quiet period. By default, starts are evenly spaced.
        prioritized: Start waiting jobs in the order of their Celery priority, and then of their arrival. Priority 0 is
            the most urgent on Redis, and 9 on RabbitMQ. Urgent jobs can keep the others waiting indefinitely.

    Raises:
        UsageError: A value is invalid, or neither `concurrency` nor `rate` is given.
    """

    name: str
    key: str | Callable[..., object] | None = None
    _: KW_ONLY
    concurrency: int | None = None
    rate: str | None = None
    burst: int | None = None
    prioritized: bool = False

    def __post_init__(self) -> None:
        if not (isinstance(self.name, str) and _NAME.fullmatch(self.name)):
            raise UsageError(
                f"Limit({safe_repr(self.name)}): the name must be 1 to 100 letters, digits, dots, hyphens or "
                'underscores. Put what varies in the key, as in Limit("api", key="{account_id}", …).'
            )
        try:
            Allowance(self.concurrency, self.rate, self.burst)
        except ValueError as error:
            raise UsageError(f"Limit({self.name!r}): {error}.") from None
        if self.concurrency is None and self.rate is None:
            raise UsageError(f"Limit({self.name!r}) limits nothing. Set concurrency=, rate= or both.")
        if self.burst is not None and self.rate is None:
            raise UsageError(f"Limit({self.name!r}): burst= applies to a rate. Set rate=, or remove burst=.")
        if not isinstance(self.prioritized, bool):
            got = safe_repr(self.prioritized)
            raise UsageError(f"Limit({self.name!r}): prioritized must be True or False, got {got}.")
        if not (self.key is None or callable(self.key) or (isinstance(self.key, str) and self.key)):
            raise UsageError(
                f'Limit({self.name!r}): key must be a template such as "{{org}}" or a function, got '
                f"{safe_repr(self.key)}."
            )

    @cached_property
    def allowance(self) -> Allowance:
        return Allowance(self.concurrency, self.rate, self.burst)

    def get_priority_order(self, *, highest_first: bool) -> int | None:
        """Return the factor by which priorities sort with the most urgent first, or None if they do not count."""
        return (-1 if highest_first else 1) if self.prioritized else None

    def agrees_with(self, other: Limit) -> bool:
        """Return whether two definitions of one name set the same numbers. Their keys may be built differently."""
        mine, theirs = (
            (each.concurrency, each.allowance.spacing, each.burst or 1, each.key is None, each.prioritized)
            for each in (self, other)
        )
        return mine == theirs


class Meter(NamedTuple):
    """The state of one key's rate, in seconds from now. This is the generic cell rate algorithm (GCRA).

    Attributes:
        debt: Until all starts so far are paid off, at one per `spacing`.
        promised: The same, if the jobs that have been woken are counted too.
        held: Until a `RetryLater(hold=)` ends.
        age: Since the latest start.
    """

    debt: float = 0.0
    spacing: float | None = None
    promised: float = 0.0
    held: float = 0.0
    age: float = 0.0

    def get_wait(self, allowance: Allowance) -> float:
        """Return the seconds until a job may start."""
        return self._get_start(allowance, self._get_debt(allowance))

    def schedule(self, allowance: Allowance, horizon: float, most: int) -> list[float]:
        """Return the start times within `horizon` seconds that have not been promised yet."""
        debt = self.get_promised(allowance)
        spacing = allowance.spacing or 0.0
        starts = (self._get_start(allowance, debt + number * spacing) for number in range(most))
        return list(takewhile(lambda start: start <= horizon, starts))

    def get_promised(self, allowance: Allowance) -> float:
        return max(self._get_debt(allowance), self.promised)

    def _get_debt(self, allowance: Allowance) -> float:
        """A change of rate also applies to the starts that are still being paid off."""
        scale = (allowance.spacing or 0.0) / self.spacing if self.spacing else 0.0
        return max((self.debt + self.age) * scale - self.age, self.held, 0.0)

    def _get_start(self, allowance: Allowance, debt: float) -> float:
        return max(debt - allowance.tolerance, self.held, 0.0)

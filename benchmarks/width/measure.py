"""Time one case at both sizes, beside plain Celery."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median

#: How many times larger the second input is.
LARGER = 10
#: Does the work for an input of the given size, and returns the seconds that count.
Timer = Callable[[int], float]


@dataclass(frozen=True)
class Case:
    """A feature, as one interface offers it.

    Attributes:
        size: The usual size of its input.
        plain: The same work on plain Celery, if that can do it.
        is_flat: Whether its time should not depend on the size, as that of one page does not.
    """

    name: str
    size: int
    timer: Timer
    plain: Timer | None = None
    is_flat: bool = False


@dataclass(frozen=True)
class Result:
    """The median seconds of a case, and the median ratios to plain Celery, at the usual size and at the larger one."""

    case: Case
    seconds: tuple[float, ...]
    ratios: tuple[float, ...]

    @property
    def growth(self) -> float:
        return self.seconds[1] / self.seconds[0]

    @property
    def gap(self) -> float:
        """The largest factor by which the case exceeds plain Celery's time, or the growth that its work needs."""
        needed = 1 if self.case.is_flat else LARGER
        return max([self.growth / needed, *self.ratios])


def measure(case: Case, rounds: int) -> Result:
    """Warm both sides up, and then have them take turns."""
    timers = [case.timer, case.plain] if case.plain else [case.timer]
    for timer in timers:
        timer(case.size)
    seconds = []
    ratios = []
    for size in (case.size, LARGER * case.size):
        times = [[timer(size) for timer in timers] for _ in range(rounds)]
        seconds.append(median(each[0] for each in times))
        if case.plain:
            ratios.append(median(ours / plain for ours, plain in times))
    return Result(case, tuple(seconds), tuple(ratios))


def timed(work: Callable[[int], object]) -> Timer:
    """Return a timer for which all of `work` counts."""

    def timer(size: int) -> float:
        began = time.perf_counter()
        work(size)
        return time.perf_counter() - began

    return timer

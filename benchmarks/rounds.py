"""Paired rounds: contenders run in rotating order, and ratios are taken within a round."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from benchmarks.stats import Median, median
from benchmarks.variants import Contender, Sample, Variant

Progress = Callable[[str], None]
#: One sample per name for each round.
Rounds = list[dict[str, Sample]]


@dataclass(frozen=True)
class Turn:
    """One contender's place in each round."""

    name: str
    contender: Contender
    jobs: int


def in_turn(turns: Sequence[Turn], rounds: int) -> Rounds:
    """Warm each contender up, then measure the rounds."""
    for turn in turns:
        turn.contender.work_off(max(turn.jobs // 10, 20))
    orders = ([*turns[n % len(turns) :], *turns[: n % len(turns)]] for n in range(rounds))
    return [{turn.name: turn.contender.work_off(turn.jobs) for turn in order} for order in orders]


def fastest(variants: Sequence[Variant], jobs: int) -> Variant:
    """Return the variant with the highest throughput in a shorter trial round."""
    if len(variants) == 1:
        return variants[0]
    return max(variants, key=lambda variant: variant.work_off(max(jobs * 2 // 5, 20)).rate)


def ratio(rounds: Rounds, name: str, base: str) -> Median:
    """Return the median of the paired throughput ratios."""
    return median([samples[name].rate / samples[base].rate for samples in rounds])

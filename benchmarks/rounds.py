"""Paired rounds: contenders run in rotating order, and ratios are taken within a round."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from benchmarks.stats import Median, median
from benchmarks.variants import Contender, Sample, Variant

Progress = Callable[[str], None]
#: One sample per name for each round.
Rounds = list[dict[str, Sample]]
#: The default number of rounds, and that of a figure which the project's README quotes. Nine give a 95% interval.
ROUNDS = 3
QUOTED_ROUNDS = 9
ROUNDS_HELP = f"Paired rounds [default: {ROUNDS}, or {QUOTED_ROUNDS} for a figure that the README quotes]."


@dataclass(frozen=True)
class Turn:
    """One contender's place in each round. With `max_rounds`, it takes part only in that many of the first."""

    name: str
    contender: Contender
    jobs: int
    max_rounds: int | None = None


def choose_rounds(requested: int | None, *, is_quoted: bool) -> int:
    """Return the rounds of a figure: those of `--rounds`, or else its default."""
    return requested or (QUOTED_ROUNDS if is_quoted else ROUNDS)


def in_turn(turns: Sequence[Turn], rounds: int) -> Rounds:
    """Warm each contender up, then measure the rounds."""
    for turn in turns:
        turn.contender.work_off(max(turn.jobs // 10, 20))
    measured = []
    for number in range(rounds):
        present = [turn for turn in turns if number < (turn.max_rounds or rounds)]
        first = number % len(present)
        order = [*present[first:], *present[:first]]
        measured.append({turn.name: turn.contender.work_off(turn.jobs) for turn in order})
    return measured


def fastest(variants: Sequence[Variant], jobs: int) -> Variant:
    """Return the variant with the highest throughput in a shorter trial round."""
    if len(variants) == 1:
        return variants[0]
    return max(variants, key=lambda variant: variant.work_off(max(jobs * 2 // 5, 20)).rate)


def ratio(rounds: Rounds, name: str, base: str) -> Median:
    """Return the median of the paired throughput ratios, from the rounds in which `name` took part."""
    return median([samples[name].rate / samples[base].rate for samples in rounds if name in samples])

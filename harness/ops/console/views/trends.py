"""The trends page of the service, a queue or a task. `chart.html` draws its charts in a plot of 100 by 100 units."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from itertools import groupby
from typing import Any, NamedTuple

from harness.core.durations import format_seconds
from harness.ops.console.format import TimeFormatter
from harness.ops.console.view import Rendering, View
from harness.ops.jobs.trends import Figures, Period, Trend
from harness.outcomes.counts import Percentiles

#: What one point of each period's charts covers.
INTERVALS = {Period.hour: "minute", Period.day: "half hour", Period.week: "two hours"}
#: The seconds between the labels of the time axis, and their format.
TICKS = {Period.hour: (600, "%H:%M"), Period.day: (4 * 3600, "%H:%M"), Period.week: (86_400, "%a")}
#: Candidates for the lines of a logarithmic scale, in seconds.
TIMES = (
    *(0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30),
    *(minutes * 60 for minutes in (2, 5, 15, 60, 180, 600)),
    *(days * 86_400 for days in (1, 3, 10, 60)),
)
MAX_LINES = 5
#: The least height of a bar, so that one failure is visible next to thousands of successes.
MIN_BAR = 1.5


class AxisLabel(NamedTuple):
    """A text at a percentage of the plot's width or height."""

    at: float
    text: str


@dataclass(frozen=True, slots=True)
class Chart:
    """The geometry and texts of a chart.

    Attributes:
        paths: SVG path data by CSS class, in drawing order.
        scale: The horizontal lines.
        readouts: The figures of each interval as text.
    """

    paths: dict[str, str]
    scale: list[AxisLabel]
    readouts: list[str]


def trends(view: View) -> Rendering:
    """Chart the throughput, depth, waits and durations."""
    names = {name: view.query.get(name) or None for name in ("task", "queue")}
    trend = view.reader.trends.get(view.choice("period", Period) or Period.hour, **names)
    points = trend.points
    pattern = "%H:%M" if trend.period is Period.hour else "%a %H:%M"
    model: dict[str, Any] = {
        "trend": trend,
        "names": names,
        "periods": [*Period],
        "interval": INTERVALS[trend.period],
        "starts": [view.clock.local(point.start).strftime(pattern) for point in points],
        "times": label_times(trend, view.clock),
        "throughput": draw_throughput(points),
        "depth": draw_depth(points),
        "wait": draw_percentiles([point.wait for point in points]),
        "duration": draw_percentiles([point.duration for point in points]),
    }
    return Rendering("trends.html", model, "trends")


def draw_throughput(points: Sequence[Figures]) -> Chart | None:
    """Stack the runs of each interval by outcome, with failures at the bottom."""
    stacks = [{"failed": each.failed, "retried": each.retried, "completed": each.completed} for each in points]
    if not any(any(stack.values()) for stack in stacks):
        return None
    text = "{completed:,} completed, {retried:,} retried, {failed:,} failed"
    return _draw_bars(stacks, [text.format(**stack) for stack in stacks])


def draw_depth(points: Sequence[Figures]) -> Chart | None:
    """Draw the peak depth of each interval."""
    if all(point.depth is None for point in points):
        return None
    readouts = ["not measured" if point.depth is None else f"up to {point.depth:,} waiting" for point in points]
    return _draw_bars([{"depth": point.depth or 0} for point in points], readouts)


def _draw_bars(stacks: Sequence[dict[str, int]], readouts: list[str]) -> Chart:
    most = max(1, *(sum(stack.values()) for stack in stacks))
    magnitude = 10 ** max(0, math.floor(math.log10(most)) - 1)
    step = next(factor * magnitude for factor in (1, 2, 5, 10, 20, 50) if factor * magnitude * (MAX_LINES - 1) >= most)
    top = math.ceil(most / step) * step
    width = 100 / len(stacks)
    paths = dict.fromkeys(stacks[0], "")
    for place, stack in enumerate(stacks):
        total = 0
        base = 0.0
        for name, count in stack.items():
            if count:
                total += count
                height = max(100 * total / top - base, MIN_BAR)
                paths[name] += f"M{(place + 0.1) * width:.2f} {100 - base:.1f}v{-height:.1f}h{0.8 * width:.2f}"
                paths[name] += f"v{height:.1f}z"
                base += height
    scale = [AxisLabel(100 - 100 * value / top, _abbreviate(value)) for value in range(0, top + 1, step)]
    return Chart(paths, scale, readouts)


def _abbreviate(value: int) -> str:
    return f"{value / 1e6:g}M" if value >= 1e6 else f"{value / 1e3:g}k" if value >= 1e3 else str(value)


def draw_percentiles(values: Sequence[Percentiles | None]) -> Chart | None:
    """Draw a line for each percentile on a logarithmic scale. An interval without runs leaves a gap."""
    if not (known := [each for each in values if each is not None]):
        return None
    lines = _choose_lines(min(each.p50 for each in known), max(each.p99 for each in known))
    width = 100 / len(values)

    def locate(seconds: float) -> float:
        return round(100 * math.log(lines[-1] / seconds) / math.log(lines[-1] / lines[0]), 1)

    paths = dict.fromkeys(("spread", "p99", "p95", "p50"), "")
    for _, adjacent in groupby(enumerate(values), key=lambda pair: pair[1] is None):
        stretch = [((place + 0.5) * width, each) for place, each in adjacent if each is not None]
        if not stretch:
            continue
        # Flat ends make a lone interval visible.
        stretch = [(stretch[0][0] - width / 2, stretch[0][1]), *stretch, (stretch[-1][0] + width / 2, stretch[-1][1])]
        corners = {
            name: [f"{x:.2f} {locate(getattr(each, name))}" for x, each in stretch] for name in ("p50", "p95", "p99")
        }
        paths["spread"] += f"M{' '.join([*corners['p99'], *reversed(corners['p50'])])}z"
        for name, line in corners.items():
            paths[name] += f"M{' '.join(line)}"
    scale = [AxisLabel(locate(line), format_seconds(line).replace(".0", "")) for line in lines]
    return Chart(paths, scale, [_describe(each) for each in values])


def _choose_lines(shortest: float, longest: float) -> Sequence[float]:
    """Return up to `MAX_LINES` round times that enclose these."""
    first = max(place for place, seconds in enumerate(TIMES) if seconds < shortest)
    last = min(place for place, seconds in enumerate(TIMES) if seconds > longest)
    stride = math.ceil((last - first) / (MAX_LINES - 1))
    return [TIMES[min(place, len(TIMES) - 1)] for place in range(first, last + stride, stride)]


def _describe(value: Percentiles | None) -> str:
    if value is None:
        return "not measured"
    return "median {}, p95 {}, p99 {}".format(*map(format_seconds, (value.p50, value.p95, value.p99)))


def label_times(trend: Trend, clock: TimeFormatter) -> list[AxisLabel]:
    """Return the labels of the time axis, at round times of the viewer's zone."""
    every, pattern = TICKS[trend.period]
    length = trend.step * len(trend.points)
    labels = []
    for seconds in range(0, length, 60 if trend.period is Period.hour else 900):
        at = clock.local(trend.total.start + timedelta(seconds=seconds))
        if (at.hour * 3600 + at.minute * 60) % every == 0 and seconds < 0.95 * length:
            labels.append(AxisLabel(round(100 * seconds / length, 2), at.strftime(pattern)))
    return labels

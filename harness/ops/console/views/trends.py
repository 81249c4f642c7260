"""The trends page of the service, a queue or a task."""

from typing import Any

from harness.ops.console.view import Rendering, View
from harness.ops.console.views import charts
from harness.ops.jobs.trends import Period

#: What one point of each period's charts covers.
INTERVALS = {Period.hour: "minute", Period.day: "half hour", Period.week: "two hours"}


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
        "times": charts.label_times(trend, view.clock),
        "throughput": charts.draw_throughput(points),
        "depth": charts.draw_depth(points),
        "wait": charts.draw_percentiles([point.wait for point in points]),
        "duration": charts.draw_percentiles([point.duration for point in points]),
    }
    return Rendering("trends.html", model, "trends")

"""The trends page of the service, a queue or a task, and the API route with the same figures."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Query

from harness.ops.console.access import CurrentAdmin
from harness.ops.console.endpoints.api import ANY_CASE, ERRORS, Text
from harness.ops.console.view import Rendering, View
from harness.ops.console.views import charts
from harness.ops.jobs.trends import Period, Trend

router = APIRouter(prefix="/api/v1", responses=ERRORS)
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


@router.get("/trends", summary="Get the throughput, depth, waits and durations over time")
def read_trend(
    admin: CurrentAdmin,
    period: Annotated[Period, ANY_CASE, Query(description="How far back to go.")] = Period.hour,
    task: Annotated[Text | None, Query(description="Only this task.")] = None,
    queue: Annotated[Text | None, Query(description="Only this queue.")] = None,
) -> Trend:
    """Covers one task, one queue or the service. It spans tenants, so it needs `platform` and the highest clearance."""
    return admin.trends.get(period, task=task, queue=queue)

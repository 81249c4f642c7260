"""Read the throughput, depth, waits and durations of a task, a queue or the whole service over time."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from harness.core.errors import TablesUnusable, UsageError
from harness.ops.access.scope import Collaborator
from harness.ops.errors import NotFound
from harness.ops.jobs.system import System, list_stored_queues
from harness.outcomes.counts import Percentiles, RunCounts, read_percentiles
from harness.runtime import Runtime
from harness.schema.capabilities import GRANT_ADVICE
from harness.store.monitoring.activity import Activity
from harness.store.monitoring.run_counts import MERGED, MINUTE, WRITE, CountQueries, CountsRow, TaskStats, round_down
from harness.worker.reporting.queues import get_queue_names, measure_queues

#: Seconds between two measurements of the queues. Each minute gets at least one.
SAMPLE_EVERY = 30.0


class Period(StrEnum):
    """How far back a trend goes."""

    hour = "hour"
    day = "day"
    week = "week"


#: The length and number of each period's intervals.
STEPS = {Period.hour: (MINUTE, 60), Period.day: (MERGED, 48), Period.week: (timedelta(hours=2), 84)}


@dataclass(frozen=True, slots=True)
class Figures:
    """The runs that finished in the interval that begins at `start`. None means that nothing was measured.

    Attributes:
        per_minute: Completed runs per minute.
        failure_rate: The share of runs that were `retried` or have `failed`, from 0 to 1.
        depth: The most messages that were seen waiting. For several queues, the sum of theirs.
        wait: From the send time or ETA to the start of a run.
        duration: Of the runs that returned.
    """

    start: datetime
    completed: int
    retried: int
    failed: int
    per_minute: float
    failure_rate: float | None
    depth: int | None
    wait: Percentiles | None
    duration: Percentiles | None


@dataclass(frozen=True, slots=True)
class Trend:
    """The figures of a task, of a queue or, with neither, of the service.

    Attributes:
        queue: For a task, the queue of its latest run, to which the depths refer.
        step: The seconds that each of the `points` covers. The last one is still in progress.
        queues: For the service, each queue's total.
        tasks: For the service, every task that ran. For a queue, the tasks seen on it, with their runs on all queues.
    """

    task: str | None
    queue: str | None
    period: Period
    step: int
    total: Figures
    points: list[Figures]
    queues: dict[str, Figures]
    tasks: list[TaskStats]


class Trends(Collaborator):
    """Query the counts of runs. They cover all tenants and levels."""

    def get(self, period: Period = Period.hour, *, task: str | None = None, queue: str | None = None) -> Trend:
        """Return a trend. Raises NotFound for a task or queue that the app does not know and that has no counts."""
        self.scope.require_everything()
        if task is not None and queue is not None:
            raise UsageError("Specify either a task or a queue.")
        return self.scope.cached(lambda: self._read(period, task, queue), "trend", period, task, queue, grace=30.0)

    def _read(self, period: Period, task: str | None, queue: str | None) -> Trend:
        queries = self.store.get(CountQueries)
        step, count = STEPS[period]
        with self.scope.begin() as session:
            if not (queries.may(session, "task") and queries.may(session, "queue")):
                raise TablesUnusable(
                    "Trends need the table queue_counts, which this database lacks or its role may not read. "
                    f"Upgrade the tables with `celery -A yourapp harness migrate`. {GRANT_ADVICE}"
                )
            now = session.execute(select(func.now())).scalar_one()
            since = round_down(now, step) - (count - 1) * step
            if task is None:
                rows = queries.read(session, self.service, "queue", queue, since)
                tasks = queries.task_stats(session, self.service, since, queue)
            else:
                rows = queries.read(session, self.service, "task", task, since)
                tasks = []
            if task is not None and (queue := next((r.counts.queue for r in reversed(rows) if r.counts.queue), None)):
                of_queue = queries.read(session, self.service, "queue", queue, since)
                rows += [row._replace(counts=RunCounts(depth=row.counts.depth)) for row in of_queue]
        if not rows:
            self._require_known(task, queue)
        by_step = defaultdict(list)
        for row in rows:
            by_step[round_down(row.slot, step)].append(row)
        starts = [since + number * step for number in range(count)]
        points = [_summarize(by_step[start], start, min(start + step, now)) for start in starts]
        peak = max((point.depth for point in points if point.depth is not None), default=None)
        total = replace(_summarize(rows, since, now), depth=peak)
        is_service = task is None and queue is None
        queues = {name: _summarize(own, since, now) for name, own in _group_by_name(rows).items() if is_service}
        return Trend(task, queue, period, int(step.total_seconds()), total, points, queues, tasks)

    def _require_known(self, task: str | None, queue: str | None) -> None:
        if task is not None and task not in self.harness.app.tasks:
            raise NotFound("No such task: the app does not define it, and no run was counted in this period.")
        if queue is None:
            return
        with self.scope.begin() as session:
            named = _list_queues(session, self.harness)
        if queue not in named and all(each.name != queue for each in System(self.scope).queues(named)):
            raise NotFound("No such queue: the app does not name it, and no run was counted in this period.")


def _group_by_name(rows: Sequence[CountsRow]) -> dict[str, list[CountsRow]]:
    groups = defaultdict(list)
    for row in rows:
        groups[row.name].append(row)
    return dict(sorted(groups.items()))


def _summarize(rows: Sequence[CountsRow], start: datetime, end: datetime) -> Figures:
    by_name = [RunCounts.merge([row.counts for row in own]) for own in _group_by_name(rows).values()]
    counts = RunCounts.merge(by_name)
    depths = [each.depth for each in by_name if each.depth is not None]
    runs = counts.completed + counts.retried + counts.failed
    return Figures(
        start=start,
        completed=counts.completed,
        retried=counts.retried,
        failed=counts.failed,
        per_minute=counts.completed * 60 / max((end - start).total_seconds(), 1),
        failure_rate=(counts.retried + counts.failed) / runs if runs else None,
        depth=sum(depths) if depths else None,
        wait=read_percentiles(counts.waits),
        duration=read_percentiles(counts.durations),
    )


def _list_queues(session: Session, harness: Runtime) -> set[str]:
    """Return the queues that the app or a waiting row names, or that a worker has recently consumed."""
    activity = Activity(harness.settings.schema_name)
    consumed = activity.list_queues(session, harness.settings.service) if activity.exists(session) else []
    return {*get_queue_names(harness), *list_stored_queues(session, harness), *consumed}


def sample_depths(harness: Runtime) -> None:
    """Record the depth of each queue for which the broker answers."""
    queries = harness.store.get(CountQueries)
    with harness.database.begin("trends_peek") as session:
        if not queries.may(session, "queue", WRITE):
            return
        names = _list_queues(session, harness)
    if measured := [queue for queue in measure_queues(harness, names) if queue.depth is not None]:
        # A statement that commits by itself cannot keep the workers' reports waiting for these rows.
        with harness.database.autocommit("trends") as sql:
            depths = {queue.name: RunCounts(depth=queue.depth) for queue in measured}
            queries.add_now(sql.get_session(), harness.settings.service, "queue", depths)

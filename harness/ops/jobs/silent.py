"""Find what silent workers last reported, without the tasks of which something newer is known."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from harness.core.errors import TablesUnusable
from harness.failures.reasons import tracked_consumer
from harness.features.history.values import RunFilter
from harness.ops.access.identity import Identity
from harness.ops.access.scope import Scope
from harness.ops.errors import QueryTimeout
from harness.ops.jobs.runs import RunReader, RunRecord
from harness.ops.jobs.workers import LISTED_FOR
from harness.outcomes.state import JobState, Wait
from harness.store.monitoring.activity import Activity
from harness.store.state import ALIVE, Classifier, load_state

#: How much older than its report a worker's snapshot may be.
SNAPSHOT_AGE = timedelta(seconds=5)
#: Maximum number of recorded runs that are read for one list of tasks.
MAX_RECENT_RUNS = 2000


class ReportedTask(NamedTuple):
    """A task in a worker's report. `facts` are those of `describe_message`, and of its run if it has started."""

    state: str
    worker: str
    seen_at: datetime
    facts: dict[str, Any]

    @property
    def key(self) -> tuple[str, str]:
        return self.facts.get("job_id", ""), self.facts["task"]


def read_last_reported(scope: Scope, job_id: str | None = None) -> list[ReportedTask]:
    """Return the tasks of silent workers, or those with one ID. They are not limited to the scope."""
    activity = Activity(scope.store.schema)
    with scope.begin() as session:
        silent = activity.read_silent(session, scope.service, LISTED_FOR) if activity.exists(session) else []
        live = activity.read_latest(session, scope.service, ALIVE) if silent else []
    moved = {task.key for report in live for task in _list_tasks(report)}
    latest = {task.key: task for report in silent for task in _list_tasks(report)}
    tasks = [task for key, task in latest.items() if key not in moved and job_id in (None, key[0])]
    if not (tasks := tasks and _drop_settled(scope, tasks)):
        return []
    runs = find_recent_runs(scope, (task.key[0] for task in tasks), min(task.seen_at for task in tasks) - SNAPSHOT_AGE)
    return [task for task in tasks if not _has_ended(task, runs.get(task.key))]


def find_recent_runs(scope: Scope, job_ids: Iterable[str], since: datetime) -> dict[tuple[str | None, str], RunRecord]:
    """Return the latest recorded run of each of these IDs, by ID and task. They are not limited to the scope."""
    everything = Scope(scope.harness, Identity.superuser(scope.identity.name), scope.database, timeout=scope.timeout)
    which = RunFilter(related=frozenset(job_ids), since=since)
    runs = []
    if scope.harness.settings.history and which.related:
        with suppress(QueryTimeout, TablesUnusable):  # a list is still useful without the history
            runs = RunReader(everything).find(which, limit=MAX_RECENT_RUNS, payload=False)
    return {(run.job_id, run.task): run for run in reversed(runs)}


def _list_tasks(report: dict[str, Any]) -> Iterator[ReportedTask]:
    parts = {state: part["tasks"] for state, part in report.get("unfinished", {}).items()}
    described = {(facts.get("job_id"), facts["task"]): facts for facts in parts.get("running", ())}
    parts["running"] = [described.get((run["job_id"], run["task"]), {}) | run for run in report["running"]]
    for state, tasks in parts.items():
        yield from (ReportedTask(state, report["name"], report["seen_at"], facts) for facts in tasks)


def _drop_settled(scope: Scope, tasks: list[ReportedTask]) -> list[ReportedTask]:
    """Leave out the tasks whose fence, inbox row or dead letter says more than their report."""
    with scope.begin() as session:
        statement = Classifier.of(session, scope.store.tables).read(scope.service, (task.key[0] for task in tasks))
        rows = session.execute(statement.sql, statement.values).all()
    states = {(row.job_id, row.consumer): load_state(row) for row in rows}
    jobs = scope.harness.jobs()

    def is_settled(task: ReportedTask) -> bool:
        job_id, name = task.key
        if job := states.get((job_id, jobs[name].consumer if name in jobs else f"{scope.service}/{name}")):
            is_in_flight = job.state in (JobState.waiting, JobState.running) and job.wait in (None, Wait.worker)
            return not is_in_flight or job.since > task.seen_at
        plain = states.get((job_id, tracked_consumer(scope.service, name)))  # its ID may have been used before
        return plain is not None and plain.since > task.seen_at - SNAPSHOT_AGE

    return [task for task in tasks if not is_settled(task)]


def _has_ended(task: ReportedTask, run: RunRecord | None) -> bool:
    if run is None:
        return False
    return run.finished_at > task.seen_at - SNAPSHOT_AGE and run.attempt >= task.facts.get("attempt", 1)

"""Find running jobs.

No single table lists them. A lease proves that a job runs, and so does a tracked task's row. A default job writes
nothing until it commits, so it is known only from its worker's report, which is a few seconds old.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from harness.arguments.redaction import mask_text
from harness.brokers.messages import TENANT, header_string
from harness.core.errors import Refused, TablesUnusable
from harness.failures.reasons import tracked_consumer
from harness.features.history.values import RunFilter
from harness.ops.access.identity import Identity, Permission
from harness.ops.access.scope import Collaborator, Scope
from harness.ops.errors import NotFound, QueryTimeout
from harness.ops.jobs.remote import SILENCE, ActiveRun, find_active
from harness.ops.jobs.runs import RunReader, RunRecord
from harness.ops.jobs.status import find_statuses
from harness.ops.jobs.workers import LISTED_FOR
from harness.outcomes.state import JobState, Wait
from harness.outcomes.status import Progress
from harness.runtime import is_job
from harness.schema import capabilities
from harness.store.inbox import loads
from harness.store.leases.holders import RUN
from harness.store.monitoring.activity import Activity
from harness.store.state import ALIVE, Classifier, load_state

#: Maximum number of rows read from each table.
MAX_RUNNING = 5000
#: How much older than its report a worker's snapshot may be.
SNAPSHOT_AGE = timedelta(seconds=5)
#: Maximum number of recorded runs that are read for one list of tasks.
MAX_RECENT_RUNS = 2000


@dataclass(frozen=True, slots=True)
class RunningJob:
    """A running job or plain task. `job_id` is None, and `holds` empty, without `view_payload`.

    Attributes:
        queue: None if no worker has reported it yet.
        started_at: None if no worker has reported it yet.
        holds: The locks, limits and unique keys that it has leased.
        is_leased: Whether a lease confirms it. Otherwise it may have ended since its worker's last report.
        is_job: False for a plain task, which can be terminated but not cancelled.
        progress: Its last `job.progress()`. Like `cancel_requested`, it is set only when one job is looked up.
        last_reported_at: Set only if its worker has gone silent. It was running then, and nothing newer is known.
    """

    job_id: str | None
    task: str
    tenant: str | None
    queue: str | None
    worker: str
    started_at: datetime | None
    holds: tuple[str, ...] = ()
    is_leased: bool = False
    is_job: bool = True
    progress: Progress | None = None
    cancel_requested: bool = False
    last_reported_at: datetime | None = None


class RunningJobs(Collaborator):
    """Query the running jobs. Their data level is unknown, so an identity with limited clearance sees none."""

    def find(
        self,
        *,
        job_id: str | None = None,
        task: str | None = None,
        queue: str | None = None,
        tenant: str | None = None,
        with_silent: bool = False,
    ) -> list[RunningJob]:
        """Return the matching jobs, longest running first. `with_silent` adds what silent workers last reported."""
        self.scope.require(Permission.view)
        if not self.scope.sees_all_levels:
            return []
        every = self._read(job_id) if job_id is not None else self.scope.cached(lambda: self._read(None), "running")
        return [
            job if self.scope.may(Permission.view_payload, job.tenant) else replace(job, job_id=None, holds=())
            for job in every
            if all(self.scope.may(permission, job.tenant) for permission in self.scope.permissions)
            and (with_silent or job.is_leased or job.last_reported_at is None)
            and (task in (None, job.task) and queue in (None, job.queue) and tenant in (None, job.tenant))
        ]

    def with_status(self, job_id: str, run: RunningJob) -> RunningJob:
        """Add the progress of a job that `find` returned, and whether it has been asked to stop."""
        if not run.is_job or not (found := find_statuses(self.harness, [job_id], task=run.task)):
            return run
        progress = found[0].progress
        if progress is not None:
            is_readable = self.scope.may(Permission.view_payload, run.tenant)
            progress = progress._replace(message=mask_text(progress.message) if is_readable else "")
        is_stopping = found[0].cancel_requested or found[0].state is JobState.cancelled
        return replace(run, progress=progress, cancel_requested=is_stopping)

    def read_stacks(self, job_id: str, *, task: str | None = None, anywhere: bool = False) -> list[ActiveRun]:
        """Ask a running job's worker for its stack. With `anywhere`, ask all workers if none is known to run it.

        Raises:
            NotFound: The job is not running.
            Refused: Its worker, or the broker, did not answer.
        """
        scope = self.scope.narrowed(Permission.view, Permission.view_payload)
        runs = {(run.worker, run.task) for run in RunningJobs(scope).find(job_id=job_id, task=task)}
        if not runs and not (anywhere and scope.sees_everything):
            raise NotFound("No such running job.")
        active = find_active(self.harness, job_id, task, {worker for worker, _ in runs}, stack=True)
        if active is None and runs:
            raise Refused(f"The job's worker did not answer. {SILENCE}")
        if not (active := [run for run in active or () if not runs or (run.worker, run.task) in runs]):
            raise NotFound("No such running job.")
        return active

    def _read(self, job_id: str | None) -> list[RunningJob]:
        with self.scope.begin() as session:
            activity = Activity(self.store.schema)
            workers = activity.live_workers(session, self.service) if activity.exists(session) else []
            tracked = self._read_tracked(session, job_id)
            stored = [*(tracked or ()), *self._holders(session, job_id)]
        leased = [job for job in stored if job.is_leased]
        with_rows = {_get_key(job) for job in stored}
        found: dict[tuple[str, str | None, str], RunningJob] = {}
        for task in (task for task in read_last_reported(self.scope, job_id) if task.state == "running"):
            job = replace(self._load(task.facts, task.worker), last_reported_at=task.seen_at)
            if _get_key(job) in with_rows or tracked is None or not task.facts.get("has_row"):
                found[_get_key(job)] = job
        for worker in workers:
            found |= {_get_key(job): job for job in self._reported(worker, job_id, leased, tracked is not None)}
        for job in stored:
            known = found.get(_get_key(job), job)
            found[_get_key(job)] = replace(
                job,
                queue=job.queue or known.queue,
                started_at=job.started_at or known.started_at,
                last_reported_at=known.last_reported_at or job.last_reported_at,
            )
        now = datetime.now(UTC)
        return sorted(found.values(), key=lambda job: (job.started_at or now, job.job_id))

    def _reported(
        self, worker: dict[str, Any], job_id: str | None, leased: list[RunningJob], has_rows: bool
    ) -> Iterator[RunningJob]:
        """Yield the runs of a worker's report, without those that must have ended since."""
        tasks = self.harness.app.tasks
        confirmed = {_get_key(job) for job in leased if job.worker == worker["name"]}
        processes = max(worker.get("max_concurrency") or worker.get("concurrency") or 0, len(worker["running"]))
        free = processes - sum(not _shares_process(tasks.get(task)) for task, _, _ in confirmed)
        for run in (run for run in worker["running"] if job_id in (None, run["job_id"])):
            job = self._load(run, worker["name"])
            if _get_key(job) in confirmed:
                yield job
            elif free > 0 and not (has_rows and run.get("has_row")):
                free -= 1
                yield job

    def _load(self, run: dict[str, Any], worker: str) -> RunningJob:
        tasks = self.harness.app.tasks
        facts = run["job_id"], run["task"], run["tenant"], run.get("queue"), worker
        may_be_job = run["task"] not in tasks or is_job(tasks[run["task"]])
        return RunningJob(*facts, datetime.fromtimestamp(run["started"], UTC), is_job=may_be_job)

    def _read_tracked(self, session: Session, job_id: str | None) -> list[RunningJob] | None:
        """Return the tracked tasks that have a row, or None if this role may not read them."""
        table = self.store.tables.tracked_runs
        if not capabilities.has(session, table, "SELECT"):
            return None
        t = table.c
        renewed_at = (t.leased_until - timedelta(seconds=self.harness.settings.track_timeout)).label("renewed_at")
        is_leased = (t.leased_until > func.now()).label("is_leased")
        query = select(t.job_id, t.task, t.headers, t.queue, t.worker, renewed_at, is_leased)
        query = query.where(t.service == self.service).limit(MAX_RUNNING)
        jobs = []
        for row in session.execute(query if job_id is None else query.where(t.job_id == job_id)):
            tenant = header_string(loads(bytes(row.headers)).get(TENANT))
            job = RunningJob(row.job_id, row.task, tenant, row.queue, row.worker, None, is_job=False)
            jobs.append(
                replace(job, is_leased=True) if row.is_leased else replace(job, last_reported_at=row.renewed_at)
            )
        return jobs

    def _holders(self, session: Session, job_id: str | None) -> Iterator[RunningJob]:
        table = self.store.holders.table
        if not capabilities.has(session, table, "SELECT"):
            return
        t = table.c
        run = (t.job_id, t.task, t.tenant, t.worker)
        query = select(*run, func.min(t.acquired_at).label("since"), func.array_agg(t.name).label("names"))
        query = query.where(t.service == self.service, t.expires_at > func.now()).group_by(t.generation, *run)
        for row in session.execute((query if job_id is None else query.where(t.job_id == job_id)).limit(MAX_RUNNING)):
            holds = tuple(sorted({*row.names} - {RUN}))
            yield RunningJob(row.job_id, row.task, row.tenant, None, row.worker, row.since, holds, is_leased=True)


def _get_key(job: RunningJob) -> tuple[str, str | None, str]:
    return job.task, job.job_id, job.worker


def _shares_process(task: Any) -> bool:
    return bool(is_job(task) and task.spec.together)


# -- what silent workers last reported ---------------------------------------------------------------------------------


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
    """Return the tasks of silent workers, or those with one ID, unless something newer is known. Ignores the scope."""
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

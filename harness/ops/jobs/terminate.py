"""Cancel a job and have its worker end its process. These functions do not authorise."""

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from harness.core.errors import Refused
from harness.core.quoting import escape
from harness.core.text import bounded
from harness.failures.reasons import tracked_consumer
from harness.ops.access.identity import Identity
from harness.ops.access.scope import Scope
from harness.ops.jobs import remote
from harness.ops.jobs.cancel import cancel_job, find_job
from harness.ops.jobs.running import RunningJob, RunningJobs
from harness.ops.jobs.status import build_ambiguity_error, fetch_rows
from harness.outcomes.state import JobState
from harness.outcomes.status import Cancellation, JobStatus
from harness.runtime import Runtime
from harness.schema.tables import Tenants
from harness.store.audit import Action
from harness.store.fence import FenceState
from harness.store.state import load_state

#: Seconds to wait for a signalled job's outcome. Its worker sends SIGKILL after five.
TIMEOUT = 20.0
_POLL = 0.1


def terminate_job(
    harness: Runtime,
    job_id: str,
    actor: str,
    reason: str,
    runs: Sequence[RunningJob],
    task: str | None,
    tenants: Tenants,
) -> Cancellation | None:
    """Like `cancel_job`, but end the job's process if it is running, and wait for its outcome.

    `runs` are the job's known runs within `tenants`. Raises Refused if its worker cannot terminate it.
    """
    if len({run.task for run in runs}) > 1:
        raise build_ambiguity_error(job_id, {run.task for run in runs})
    if runs:  # the tables may not know a running job's tenant, but its worker's report has shown it
        task, tenants = runs[0].task, replace(tenants, unowned=True)
    if (job := find_job(harness, job_id, task, tenants)) is None and not runs:
        return None
    if job is not None and job.state in (JobState.done, JobState.failed):
        return Cancellation.too_late
    task = job.task if job else task
    workers = {run.worker for run in runs}
    is_running = bool(runs) or (job is not None and job.state is JobState.running and not job.merged_into)
    active = remote.find_active(harness, job_id, task, workers) if is_running else []
    if active is None and (job := find_job(harness, job_id, task, tenants)) and _may_run(job.state, runs):
        raise Refused(
            f"The worker of job {escape(job_id)} did not answer. {remote.SILENCE} Nothing was done. "
            "You can still cancel the job without terminating it."
        )
    _check_pools(active or [], "Cancel the job without terminating it, or restart the worker.")
    if not active:
        return cancel_job(harness, job_id, actor, reason, task=task, tenants=tenants)
    task = active[0].task
    consumer = active[0].consumer
    workers = {run.worker for run in active}
    job = JobStatus(job_id, task, consumer, JobState.running, runs[0].tenant if runs else job.tenant if job else None)
    if cancel_job(harness, job_id, actor, reason, task=task, tenants=tenants, reported=job) is Cancellation.too_late:
        return Cancellation.too_late
    _audit(harness, job_id, actor, reason, consumer, job.tenant, workers)
    replies = remote.send(harness, "harness_terminate", workers, TIMEOUT, job_id=job_id, task=task)
    outcome = _wait_for_outcome(harness, job_id, consumer, was_signalled=any(replies.values()))
    if outcome is Cancellation.terminated:
        with suppress(Refused):  # the job has stopped, even if the broker has failed since
            if _has_left_statement(_find_ending(harness, job_id, task, workers, max(remote.TIMEOUTS))):
                return Cancellation.requested
    return outcome


def terminate_for_application(
    harness: Runtime, job_id: str, actor: str, reason: str, *, task: str | None, tenants: Tenants
) -> Cancellation | None:
    """Call `terminate_job` for `harness.cancel()`, which knows no plain tasks."""
    every = RunningJobs(Scope(harness, Identity.superuser(actor))).find(job_id=job_id, task=task)
    runs = [run for run in every if run.is_job and (tenants.names is None or run.tenant in tenants.names)]
    return terminate_job(harness, job_id, bounded(actor, 255), bounded(reason.strip(), 1000), runs, task, tenants)


def terminate_task(harness: Runtime, job_id: str, actor: str, reason: str, runs: Sequence[RunningJob]) -> Cancellation:
    """Terminate the `runs` of a plain task. It leaves no dead letter. Raises Refused if its pool cannot."""
    task = runs[0].task
    workers = {run.worker for run in runs}
    if (active := remote.find_active(harness, job_id, task, workers)) == []:
        return Cancellation.too_late
    _check_pools(active or [], "Restart the worker to stop the task.")
    _audit(harness, job_id, actor, reason, tracked_consumer(harness.settings.service, task), runs[0].tenant, workers)
    if active and all(run.pool == "prefork" for run in active):
        replies = remote.send(harness, "harness_terminate", workers, TIMEOUT, job_id=job_id, task=task)
        if any(replies.values()):
            return _wait_for_exit(harness, job_id, task, workers)
        return Cancellation.too_late if replies else Cancellation.requested
    with remote.requiring_broker(harness.app):  # a greenlet, or a worker that knows only Celery's commands
        harness.app.control.revoke(job_id, terminate=True, destination=sorted(workers))
    return _wait_for_exit(harness, job_id, task, workers) if active else Cancellation.requested


def _wait_for_exit(harness: Runtime, job_id: str, task: str, workers: set[str]) -> Cancellation:
    """Wait until the workers have seen a signalled plain task end. Until then it can still write."""
    deadline = time.monotonic() + TIMEOUT
    while (remaining := deadline - time.monotonic()) > 0:
        replies = _find_ending(harness, job_id, task, workers, remaining)
        if _has_left_statement(replies):
            break
        if replies.keys() >= workers and not any(replies.values()):
            return Cancellation.terminated
        time.sleep(_POLL)
    return Cancellation.requested


def _find_ending(harness: Runtime, job_id: str, task: str, workers: set[str], timeout: float) -> dict[str, list[Any]]:
    return remote.send(harness, "harness_find", workers, timeout, job_id=job_id, task=task, stack=False, ending=True)


def _has_left_statement(replies: dict[str, list[Any]]) -> bool:
    """Return whether a run has ended without its statement."""
    return any(run.get("has_left_statement") for runs in replies.values() for run in runs)


def _may_run(state: JobState, runs: Sequence[RunningJob]) -> bool:
    """Return whether the handler may still be running. A cancelled job keeps its leases until it ends."""
    return state is JobState.running or (state is JobState.cancelled and any(run.is_leased for run in runs))


def _check_pools(active: Sequence[remote.ActiveRun], advice: str) -> None:
    for run in active:
        if not run.can_terminate:
            raise Refused(
                f"{escape(run.task)} is running on {escape(run.worker)}, whose {escape(run.pool)} pool cannot "
                f"terminate it. Nothing was done. {advice}"
            )


def _audit(
    harness: Runtime, job_id: str, actor: str, reason: str, consumer: str, tenant: str | None, workers: set[str]
) -> None:
    with harness.database.begin("terminate", job_id) as session:
        for worker in sorted(workers):
            harness.store.audit.write(
                session,
                service=harness.settings.service,
                actor=actor,
                action=Action.terminated,
                consumer=consumer,
                job_id=job_id,
                tenant=tenant,
                reason=reason,
                details={"worker": worker},
            )


def _wait_for_outcome(harness: Runtime, job_id: str, consumer: str, *, was_signalled: bool) -> Cancellation:
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        # A job with `status=True` counts as cancelled before it has stopped, so only its fence tells.
        for row in fetch_rows(harness, [job_id]):
            if row.consumer == consumer and row.fence in (FenceState.DONE, FenceState.DEAD):
                job = load_state(row)
                if was_signalled and job.state is not JobState.done:
                    return Cancellation.terminated
                return Cancellation.cancelled if job.state is JobState.cancelled else Cancellation.too_late
        time.sleep(_POLL)
    return Cancellation.requested

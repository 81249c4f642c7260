"""API routes for waiting and running jobs, workers, pauses, the beat schedule, limits, runs and trends."""

from functools import partial
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Depends, Query, Request, Response
from fastapi.encoders import jsonable_encoder
from pydantic import BaseModel, BeforeValidator, Field

from harness.core.durations import coerce_duration
from harness.features.history.search import Term
from harness.features.history.values import RunFilter
from harness.features.limits.values import Allowance
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Then
from harness.ops.console.access import CurrentAdmin
from harness.ops.console.endpoints.api import (
    ANY_CASE,
    ERRORS,
    After,
    Body,
    FilledText,
    Idempotent,
    JobQuery,
    Limit,
    Text,
    When,
    _page,
)
from harness.ops.console.format import parse_cursor
from harness.ops.jobs import steer
from harness.ops.jobs.actions import MAX_CANCELLED, MAX_RESCHEDULED
from harness.ops.jobs.limits import LimitUse, build_allowance
from harness.ops.jobs.remote import ActiveRun
from harness.ops.jobs.rescheduling import Rescheduled
from harness.ops.jobs.running import RunningJob
from harness.ops.jobs.runs import RunRecord
from harness.ops.jobs.trends import Period, Trend
from harness.ops.jobs.workers import WorkerStatus
from harness.ops.request import InvalidRequest, read_pair
from harness.outcomes.status import Cancellation
from harness.store.monitoring.run_counts import TaskStats
from harness.store.pauses import RATE, Pause, What
from harness.worker.reporting.runs import RunOutcome

router = APIRouter(prefix="/api/v1", responses=ERRORS)
Seconds = Annotated[float, Field(gt=0, le=366 * 86_400, allow_inf_nan=False), BeforeValidator(coerce_duration)]


class Waiting(Body):
    """A waiting job. `task` is required if several tenants use the ID."""

    job_id: Text
    task: Text | None = None
    note: Text | None = None


class Postpone(Waiting):
    """Specify either the time `until`, or `seconds` from now."""

    until: When | None = None
    seconds: Seconds | None = None


class PauseThis(Body):
    """`what` and `name` select a job, queue, tenant or ordering key. Without `until`, it stays paused until resumed.

    `rate` throttles a job to that many per second instead.
    """

    what: Annotated[What, ANY_CASE]
    name: Annotated[Text, Field(min_length=1, max_length=500)]
    note: FilledText
    until: When | None = None
    rate: Annotated[float, Field(gt=0, lt=1e6, allow_inf_nan=False)] | None = None


class ResumeThis(Body):
    """`rate` is the number of held jobs released per second."""

    what: Annotated[What, ANY_CASE]
    name: Annotated[Text, Field(min_length=1, max_length=500)]
    note: Text | None = None
    rate: Annotated[float, Field(gt=0, lt=1e6, allow_inf_nan=False)] = RATE


class RunEntry(Body):
    """`name` is an entry of the beat schedule."""

    name: Text
    note: Text | None = None


class Changed(BaseModel):
    """The affected jobs."""

    job_ids: list[str | None]


def _job_ids(job_ids: list[str]) -> dict[str, list[str]]:
    return {"job_ids": job_ids}


class Moved(Changed):
    """`warning` is present if a job was left unchanged, is still held, or will expire before its new time."""

    warning: str | None = None


def _with_warning(body: dict[str, Any], warning: str | None) -> dict[str, Any]:
    return body | {"warning": warning} if warning else body


def _moved(result: Rescheduled) -> dict[str, Any]:
    return _with_warning(_job_ids(result.due), result.warning)


@router.post("/inbox/run-now", summary="Run a waiting job now", response_model=Moved)
def run_job_now(admin: CurrentAdmin, execute: Idempotent, given: Waiting) -> Response:
    """A job that is already due, published or running is unchanged."""
    admin.require(Permission.view, Permission.steer)
    call = partial(admin.steering.run_now, [given.job_id], given.note, task=given.task)
    return execute(call, _moved, 200)


@router.post("/inbox/postpone", summary="Postpone a waiting job", response_model=Moved)
def postpone_job(admin: CurrentAdmin, execute: Idempotent, given: Postpone) -> Response:
    """This does not use an attempt. A job that is already due later is unchanged."""
    admin.require(Permission.view, Permission.steer)
    until = given.until if given.seconds is None else given.seconds
    if until is None or (given.until and given.seconds):
        raise InvalidRequest("Specify either until or seconds.")
    call = partial(admin.steering.postpone, [given.job_id], until, given.note, task=given.task)
    return execute(call, _moved, 200)


@router.post("/inbox/cancel", summary="Cancel a waiting job", response_model=Changed)
def cancel_job(admin: CurrentAdmin, execute: Idempotent, given: Waiting) -> Response:
    """The job becomes a `revoked` dead letter, which can be replayed. Requires a note."""
    admin.require(Permission.view, Permission.steer)
    call = partial(admin.steering.cancel, given.job_id, given.note or "", task=given.task)
    return execute(call, lambda _: _job_ids([given.job_id]), 200)


class BulkSteering(Body):
    """An action on the waiting jobs that match the query parameters. At most `expect` may match.

    `postpone` requires `seconds`, and `cancel` a `note`. A request takes the first 10,000 matches, or 1,000 to cancel.
    """

    action: Annotated[Literal["run-now", "postpone", "cancel"], ANY_CASE]
    expect: Annotated[int, Field(ge=1, le=MAX_RESCHEDULED)]
    seconds: Seconds | None = None
    note: Text | None = None


@router.post("/inbox/bulk", summary="Run, postpone or cancel the matching jobs", response_model=Moved)
def steer_jobs(admin: CurrentAdmin, which: JobQuery, execute: Idempotent, given: BulkSteering) -> Response:
    """Jobs that have started are skipped. Requires `bulk`. Without `view_payload`, each ID is null."""
    admin.require(Permission.view, Permission.steer, Permission.bulk)
    if (given.action == "postpone") != (given.seconds is not None):
        raise InvalidRequest("Specify seconds to postpone, and only then.")

    def cancel(then: Then) -> list[str]:
        ids = admin.steering.select_confirmed(which, given.expect, MAX_CANCELLED)
        return admin.steering.cancel_rows(ids, given.note or "", then=then)

    def move(then: Then) -> Rescheduled:
        ids = admin.steering.select_confirmed(which, given.expect, MAX_RESCHEDULED)
        return admin.steering.reschedule_rows(ids, given.seconds, given.note, then=then)

    steerable = admin.narrowed(Permission.steer, Permission.bulk)
    is_readable = admin.identity.tenants_for(*steerable.permissions, Permission.view_payload) == steerable.tenants

    def present(body: dict[str, Any]) -> dict[str, Any]:
        return body if is_readable else body | {"job_ids": [None] * len(body["job_ids"])}

    if given.action == "cancel":
        return execute(cancel, lambda job_ids: present(_job_ids(job_ids)), 200)
    return execute(move, lambda result: present(_moved(result)), 200)


@router.get("/running", summary="List running jobs, longest first")
def list_running(
    admin: CurrentAdmin,
    task: Annotated[Text | None, Query(description="Filter by task name.")] = None,
    queue: Annotated[Text | None, Query(description="Filter by queue.")] = None,
    tenant: Annotated[Text | None, Query(description="Filter by tenant.")] = None,
    with_silent: Annotated[bool, Query(description="Add what silent workers last reported, as the pages do.")] = False,
) -> list[RunningJob]:
    """Jobs without a lease come from the workers' reports, which are a few seconds old and list up to 50 each.

    One with `last_reported_at` was running when its worker went silent.
    """
    return admin.running.find(task=task, queue=queue, tenant=tenant, with_silent=with_silent)


class Stopped(BaseModel):
    """`requested` means that the job was asked to stop, but may still finish."""

    job_id: str
    result: Cancellation


@router.post("/running/cancel", summary="Cancel a job, even if it is running", response_model=Stopped)
def stop_running(admin: CurrentAdmin, execute: Idempotent, given: Waiting) -> Response:
    """After `cancelled`, nothing past the job's last checkpoint commits. Requires a note."""
    admin.require(Permission.view, Permission.steer)
    call = partial(admin.steering.stop, given.job_id, given.note or "", task=given.task)
    return execute(call, lambda result: {"job_id": given.job_id, "result": result}, 200)


class Terminated(Changed):
    """`requested` means that the process has not been seen to end."""

    result: Cancellation


@router.post("/running/terminate", summary="Terminate a job or plain task", response_model=Terminated, status_code=202)
def terminate_running(admin: CurrentAdmin, execute: Idempotent, given: Waiting) -> Response:
    """Waits up to 20 seconds for a job's dead letter. A plain task leaves none. Requires a note."""
    admin.require(Permission.view, Permission.steer)
    call = partial(admin.steering.terminate, given.job_id, given.note or "", task=given.task)
    return execute(call, lambda result: {"job_ids": [given.job_id], "result": result}, 202)


@router.get("/running/stack", summary="Get the Python stack of a running job or plain task")
def read_stack(
    admin: CurrentAdmin,
    job_id: Annotated[Text, Query(description="The job's ID.")],
    task: Annotated[Text | None, Query(description="Only this task.")] = None,
) -> list[ActiveRun]:
    """Each frame is a file, a line and a function, without values. Requires `view_payload`."""
    return admin.running.read_stacks(job_id, task=task)


@router.get("/tasks", summary="Get each task's throughput, failure rate and duration")
def list_task_stats(
    admin: CurrentAdmin,
    seconds: Annotated[
        int, Query(ge=1, le=86_400, description="The period, rounded up to five minutes, or to 30 if it is long.")
    ] = 3600,
) -> list[TaskStats]:
    """Busiest first. Covers all tenants, so it requires `platform` and the highest clearance."""
    return admin.system.task_stats(seconds)


@router.get("/workers", summary="List workers, the unhealthy ones first")
def list_workers(admin: CurrentAdmin) -> list[WorkerStatus]:
    """A worker that stops reporting without shutting down stays listed for an hour."""
    return admin.fleet.find()


class NamedWorker(Body):
    """`name` is a worker's node name."""

    name: Text
    note: Text | None = None


@router.post("/workers/drain", summary="Make a worker stop consuming", response_model=WorkerStatus)
def drain_worker(admin: CurrentAdmin, execute: Idempotent, given: NamedWorker) -> Response:
    """It still runs the tasks that it holds. Returns its last report, from before the command. Requires `platform`."""
    return execute(partial(admin.fleet.set_drained, given.name, True, given.note), jsonable_encoder, 200)


@router.post("/workers/resume", summary="Make a drained worker consume again", response_model=WorkerStatus)
def resume_worker(admin: CurrentAdmin, execute: Idempotent, given: NamedWorker) -> Response:
    """Paused queues stay paused, and the response's `warning` names them. Requires `platform`."""
    call = partial(admin.fleet.set_drained, given.name, False, given.note)
    warning = admin.pausing.describe_paused_queues()
    return execute(call, lambda worker: _with_warning(jsonable_encoder(worker), warning), 200)


@router.get("/pauses", summary="List pauses")
def list_pauses(admin: CurrentAdmin) -> list[Pause]:
    """Oldest first. Without `platform`, only pauses of jobs, queues and your own tenants."""
    return admin.pausing.find()


@router.post("/pauses", summary="Pause a job, a queue, a tenant or an ordering key", response_model=Pause)
def pause_this(admin: CurrentAdmin, execute: Idempotent, given: PauseThis) -> Response:
    """Applies within 5 seconds. Held jobs use no attempts. For an unknown queue, the response has a `warning`."""
    call = partial(admin.pausing.pause, given.what, given.name, given.note, until=given.until, rate=given.rate)
    warning = steer.get_pause_warning(admin.harness, given.what, given.name)
    return execute(call, lambda pause: _with_warning(jsonable_encoder(pause), warning), 200)


@router.post("/pauses/resume", summary="End a pause", response_model=Pause)
def resume_this(admin: CurrentAdmin, execute: Idempotent, given: ResumeThis) -> Response:
    """Held jobs are released at `rate` per second."""
    call = partial(admin.pausing.resume, given.what, given.name, given.note, rate=given.rate)
    return execute(call, jsonable_encoder, 200)


@router.post("/schedule/run", summary="Run an entry of beat's schedule now", response_model=Changed)
def run_entry(admin: CurrentAdmin, execute: Idempotent, given: RunEntry) -> Response:
    """The schedule itself is unchanged. Requires `platform`."""
    admin.require(Permission.view, Permission.steer, Permission.platform)
    return execute(partial(admin.system.run_scheduled, given.name, given.note), lambda job_id: _job_ids([job_id]), 200)


class ResetKey(Body):
    """One key of the limit `name`. Omit `key` for a limit that has none."""

    name: Text
    key: Text | None = None
    note: Text | None = None


class OverrideKey(ResetKey):
    """Numbers that are not given come from the limit's definition. `rate` is a string such as `10/s`."""

    note: FilledText
    concurrency: Annotated[int, Field(strict=True)] | None = None
    rate: Text | None = None
    burst: Annotated[int, Field(strict=True)] | None = None


class KeyAllowance(BaseModel):
    """The numbers that now apply to a key."""

    name: str
    key: str | None
    allowance: Allowance


def _build_body(given: ResetKey, allowance: Allowance) -> dict[str, Any]:
    body: dict[str, Any] = jsonable_encoder(KeyAllowance(name=given.name, key=given.key, allowance=allowance))
    return body


@router.get("/limits", summary="List limits and their use")
def list_limits(
    admin: CurrentAdmin,
    name: Annotated[Text | None, Query(description="Only this limit.")] = None,
    key: Annotated[Text | None, Query(description="Only this key.")] = None,
    limit: Annotated[int, Query(ge=0, le=200, description="Maximum number of keys for each limit.")] = 20,
) -> list[LimitUse]:
    """Overridden keys come first, then the busiest. Requires `view_payload` and `platform`, at every level."""
    return admin.limits.find(name, key=key, most=limit)


@router.post("/limits/override", summary="Override one key of a limit", response_model=KeyAllowance)
def override_limit(admin: CurrentAdmin, execute: Idempotent, given: OverrideKey) -> Response:
    """Applies from the next start until it is reset. Requires `steer` and `platform`, at every level."""
    admin.require_everything(Permission.steer)
    numbers = build_allowance(given.concurrency, given.rate, given.burst)
    call = partial(admin.limits.override, given.name, given.key, numbers, given.note)
    return execute(call, partial(_build_body, given), 200)


@router.post("/limits/reset", summary="Remove a key's override and end its hold", response_model=KeyAllowance)
def reset_limit(admin: CurrentAdmin, execute: Idempotent, given: ResetKey) -> Response:
    """Requires `steer` and `platform`, at every level."""
    admin.require_everything(Permission.steer)
    return execute(partial(admin.limits.reset, given.name, given.key, given.note), partial(_build_body, given), 200)


def build_filter(
    task: Annotated[Text | None, Query(description="Filter by task name.")] = None,
    queue: Annotated[Text | None, Query(description="Filter by queue.")] = None,
    worker: Annotated[Text | None, Query(description="Filter by worker.")] = None,
    outcome: Annotated[RunOutcome | None, ANY_CASE, Query(description="Filter by outcome.")] = None,
    tenant: Annotated[Text | None, Query(description="Filter by tenant.")] = None,
    job_id: Annotated[Text | None, Query(description="The job ID.")] = None,
    root_id: Annotated[Text | None, Query(description="This task and its descendants. Requires view_payload.")] = None,
    since: Annotated[When | None, Query(description="Finished at or after this time.")] = None,
    until: Annotated[When | None, Query(description="Finished before this time.")] = None,
    q: Annotated[
        Text | None,
        Query(description="IDs, task names, values and `name=value`, which must all match. Requires view_payload."),
    ] = None,
    argument: Annotated[
        list[Text] | None,
        Query(description="`name:value`, the value in JSON or as plain text: `account_id:7`. Requires view_payload."),
    ] = None,
) -> RunFilter:
    """Build a filter from the query parameters."""
    return RunFilter(
        job_id=job_id,
        root_id=root_id,
        task=task,
        queue=queue,
        worker=worker,
        outcome=outcome,
        tenant=tenant,
        since=since,
        until=until,
        arguments=tuple(Term.parse(*read_pair(each, ":")) for each in argument or ()),
        words=q,
    )


@router.get("/runs", summary="List recorded runs, newest first")
def list_runs(
    request: Request,
    response: Response,
    admin: CurrentAdmin,
    which: Annotated[RunFilter, Depends(build_filter)],
    limit: Limit = 50,
    after: After = None,
) -> list[RunRecord]:
    """Requires `harness_history`. A run without a record may still have happened. Reading arguments is audited."""
    found = admin.runs.find(which, limit=limit + 1, before=parse_cursor(after))
    return _page(request, response, found, limit, lambda run: run.cursor)


@router.get("/trends", summary="Get the throughput, depth, waits and durations over time")
def read_trend(
    admin: CurrentAdmin,
    period: Annotated[Period, ANY_CASE, Query(description="How far back to go.")] = Period.hour,
    task: Annotated[Text | None, Query(description="Only this task.")] = None,
    queue: Annotated[Text | None, Query(description="Only this queue.")] = None,
) -> Trend:
    """Covers one task, one queue or the service. It spans tenants, so it needs `platform` and the highest clearance."""
    return admin.trends.get(period, task=task, queue=queue)

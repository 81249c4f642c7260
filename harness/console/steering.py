"""API routes for waiting jobs, pauses and the beat schedule."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from fastapi import APIRouter, Response
from fastapi.encoders import jsonable_encoder
from pydantic import BaseModel, BeforeValidator, Field

from harness.admin import steer
from harness.admin.identity import Permission
from harness.console.access import CurrentAdmin
from harness.console.api import ANY_CASE, ERRORS, BadRequest, Body, Idempotent, Text, When
from harness.core.durations import coerce_duration
from harness.store.pauses import RATE, Pause, What

router = APIRouter(prefix="/api/v1", responses=ERRORS)


class Waiting(Body):
    """A waiting job. `task` is required if several tenants use the ID."""

    job_id: Text
    task: Text | None = None
    note: Text | None = None


class Postpone(Waiting):
    """Specify either the time `until`, or `seconds` from now."""

    until: When | None = None
    seconds: (
        Annotated[float, Field(gt=0, le=366 * 86_400, allow_inf_nan=False), BeforeValidator(coerce_duration)] | None
    ) = None


class PauseThis(Body):
    """`what` and `name` select a job, queue, tenant or ordering key. Without `until`, it stays paused until resumed.

    `rate` throttles a job to that many per second instead.
    """

    what: Annotated[What, ANY_CASE]
    name: Annotated[Text, Field(min_length=1, max_length=500)]
    note: Annotated[Text, Field(min_length=1)]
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

    job_ids: list[str]


def _job_ids(job_ids: list[str]) -> dict[str, list[str]]:
    return {"job_ids": job_ids}


@router.post("/inbox/run-now", summary="Run a waiting job now", response_model=Changed)
def run_job_now(admin: CurrentAdmin, execute: Idempotent, given: Waiting) -> Response:
    """A job that is already published or running is unchanged."""
    admin.require(Permission.view, Permission.steer)
    call = partial(admin.steering.run_now, [given.job_id], given.note, task=given.task)
    return execute(call, _job_ids, 200)


@router.post("/inbox/postpone", summary="Postpone a waiting job", response_model=Changed)
def postpone_job(admin: CurrentAdmin, execute: Idempotent, given: Postpone) -> Response:
    """This does not use an attempt."""
    admin.require(Permission.view, Permission.steer)
    until = given.until if given.seconds is None else given.seconds
    if until is None or (given.until and given.seconds):
        raise BadRequest("Specify either until or seconds.")
    call = partial(admin.steering.postpone, [given.job_id], until, given.note, task=given.task)
    return execute(call, _job_ids, 200)


@router.post("/inbox/cancel", summary="Cancel a waiting job", response_model=Changed)
def cancel_job(admin: CurrentAdmin, execute: Idempotent, given: Waiting) -> Response:
    """The job becomes a `revoked` dead letter, which can be replayed. Requires a note."""
    admin.require(Permission.view, Permission.steer)
    call = partial(admin.steering.cancel, given.job_id, given.note or "", task=given.task)
    return execute(call, lambda _: _job_ids([given.job_id]), 200)


@router.get("/pauses", summary="List pauses")
def list_pauses(admin: CurrentAdmin) -> list[Pause]:
    """Oldest first. Without `platform`, only pauses of jobs, queues and your own tenants."""
    return admin.pausing.find()


@router.post("/pauses", summary="Pause a job, a queue, a tenant or an ordering key", response_model=Pause)
def pause_this(admin: CurrentAdmin, execute: Idempotent, given: PauseThis) -> Response:
    """Applies within 5 seconds. Held jobs use no attempts. For an unknown queue, the response has a `warning`."""
    call = partial(admin.pausing.pause, given.what, given.name, given.note, until=given.until, rate=given.rate)
    warning = steer.get_pause_warning(admin.harness, given.what, given.name)
    return execute(call, lambda pause: jsonable_encoder(pause) | ({"warning": warning} if warning else {}), 200)


@router.post("/pauses/resume", summary="End a pause", response_model=Pause)
def resume_this(admin: CurrentAdmin, execute: Idempotent, given: ResumeThis) -> Response:
    """Held jobs are released at `rate` per second."""
    return execute(
        partial(admin.pausing.resume, given.what, given.name, given.note, rate=given.rate), jsonable_encoder, 200
    )


@router.post("/schedule/run", summary="Run an entry of beat's schedule now", response_model=Changed)
def run_entry(admin: CurrentAdmin, execute: Idempotent, given: RunEntry) -> Response:
    """The schedule itself is unchanged. Requires `platform`."""
    admin.require(Permission.view, Permission.steer, Permission.platform)
    return execute(partial(admin.system.run_scheduled, given.name, given.note), lambda job_id: _job_ids([job_id]), 200)

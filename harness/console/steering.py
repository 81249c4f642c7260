"""The HTTP API for what waits: run now, postpone, cancel; pause and resume; run an entry of beat's schedule."""

from __future__ import annotations

from functools import partial
from typing import Annotated, cast

from fastapi import APIRouter, Response
from fastapi.encoders import jsonable_encoder
from pydantic import BaseModel, Field

from harness.admin import steer
from harness.console.access import Read
from harness.console.api import ERRORS, BadRequest, Body, DoOnce, Keep, Text, When
from harness.console.identity import Permission
from harness.console.reading import NotFound, Reader
from harness.jobs.enqueue import Enqueues
from harness.store.pauses import RATE, Pause, What

router = APIRouter(prefix="/api/v1", responses=ERRORS)


class Waiting(Body):
    """A job that waits in the inbox."""

    job_id: Text
    note: Text | None = None


class Postpone(Waiting):
    """`until`: a time, or `seconds` from now."""

    until: When | None = None
    seconds: Annotated[float, Field(gt=0, le=366 * 86_400, allow_inf_nan=False)] | None = None


class PauseThis(Body):
    """`what` and `name`: a job, queue, tenant or ordering key. `until`: None: until somebody resumes it.

    `rate`: a job is not stopped, but so many a second are sent.
    """

    what: What
    name: Annotated[Text, Field(min_length=1, max_length=500)]
    note: Annotated[Text, Field(min_length=1)]
    until: When | None = None
    rate: Annotated[float, Field(gt=0, lt=1e6, allow_inf_nan=False)] | None = None


class ResumeThis(Body):
    """`rate`: so many of the jobs that have waited go on each second."""

    what: What
    name: Annotated[Text, Field(min_length=1, max_length=500)]
    note: Text | None = None
    rate: Annotated[float, Field(gt=0, lt=1e6, allow_inf_nan=False)] = RATE


class RunEntry(Body):
    """`name`: of the entry in beat's schedule."""

    name: Text
    note: Text | None = None


class Changed(BaseModel):
    """The jobs that did wait, or that run now."""

    job_ids: list[str]


def _job_ids(job_ids: list[str]) -> dict[str, list[str]]:
    return {"job_ids": job_ids}


@router.post("/inbox/run-now", summary="End the wait of a job", response_model=Changed)
def run_job_now(read: Read, do: DoOnce, given: Waiting) -> Response:
    """Its next attempt is sent now. One that is at work, or with the broker, stays as it is."""
    read.need(Permission.view, Permission.steer)

    def act(keep: Keep) -> list[str]:
        read.require_waiting(job_id=given.job_id)
        who = read.identity.name
        return steer.run_now(read.harness, who, job_ids=[given.job_id], reason=given.note, then=keep)

    return do(act, _job_ids, 200)


@router.post("/inbox/postpone", summary="Let a job wait longer", response_model=Changed)
def postpone_job(read: Read, do: DoOnce, given: Postpone) -> Response:
    """No attempt is spent."""
    read.need(Permission.view, Permission.steer)
    until = given.until if given.seconds is None else given.seconds
    if until is None or (given.until and given.seconds):
        raise BadRequest("Until when? Give until or seconds.")

    def act(keep: Keep) -> list[str]:
        read.require_waiting(job_id=given.job_id)
        who = read.identity.name
        return steer.postpone(read.harness, [given.job_id], who, until=until, reason=given.note, then=keep)

    return do(act, _job_ids, 200)


@router.post("/inbox/cancel", summary="Cancel a job that waits", response_model=Changed)
def cancel_job(read: Read, do: DoOnce, given: Waiting) -> Response:
    """It becomes a dead letter, `revoked`, which can be replayed. Needs a note."""
    read.need(Permission.view, Permission.steer)

    def act(keep: Keep) -> list[str]:
        read.require_waiting(job_id=given.job_id)
        done, why = [given.job_id], given.note or ""
        steer.cancel(read.harness, given.job_id, read.identity.name, why, then=lambda session: keep(session, done))
        return done

    return do(act, _job_ids, 200)


@router.get("/pauses", summary="List what is paused")
def list_pauses(read: Read) -> list[Pause]:
    """The oldest first: of jobs and queues, and of your tenants. Others need platform."""
    return read.pauses()


def _need_for(read: Reader, what: What, name: str) -> None:
    """Who may pause this? What stops other tenants, too, needs platform."""
    read.need(Permission.view, Permission.steer)
    if what in (What.job, What.queue):
        read.need(Permission.platform)
    elif what is What.tenant and read.tenants.names is not None and name not in read.tenants.names:
        raise NotFound("No such tenant.")
    elif what is What.key:
        read.require_waiting(ordering_key=name)


@router.post("/pauses", summary="Pause a job, a queue, a tenant or an ordering key", response_model=Pause)
def pause_this(read: Read, do: DoOnce, given: PauseThis) -> Response:
    """In force everywhere within 5 s. What comes meanwhile waits in the inbox and spends no attempt."""
    _need_for(read, given.what, given.name)

    pause = partial(steer.pause, read.harness, given.what, given.name, reason=given.note, until=given.until)
    return do(lambda keep: pause(actor=read.identity.name, rate=given.rate, then=keep), jsonable_encoder, 200)


@router.post("/pauses/resume", summary="End a pause", response_model=Pause)
def resume_this(read: Read, do: DoOnce, given: ResumeThis) -> Response:
    """What has waited goes on, `rate` jobs a second, so that nothing is overrun."""
    _need_for(read, given.what, given.name)

    resume = partial(steer.resume, read.harness, given.what, given.name, actor=read.identity.name, reason=given.note)
    return do(lambda keep: resume(rate=given.rate, then=keep), jsonable_encoder, 200)


@router.post("/schedule/run", summary="Run an entry of beat's schedule now", response_model=Changed)
def run_entry(read: Read, do: DoOnce, given: RunEntry) -> Response:
    """Once, beside its schedule. Needs platform."""
    read.need(Permission.view, Permission.steer, Permission.platform)
    run = partial(steer.run_scheduled, cast(Enqueues, read.harness), given.name, read.identity.name, given.note)
    return do(lambda keep: run(then=keep), lambda job_id: {"job_ids": [job_id]}, 200)

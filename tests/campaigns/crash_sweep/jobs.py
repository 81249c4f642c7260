"""Scenarios that drive a job to a fail point and return its expected outcome."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celery import chain
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.store.leases.locks import take_lock
from tests.campaigns.crash_sweep.lane import DEAD, DONE, DONE_IN_BOTH, DONE_IN_STEPS, DONE_NEXT, DONE_OR_UNKNOWN, Lane
from tests.rigs.held import held


def good(lane: Lane, job: str) -> dict[str, str]:
    """A job that succeeds."""
    lane.send("credit", job)
    return {job: DONE}


def bundled(mode: str, behaviour: str, lane: Lane, job: str) -> dict[str, str]:
    """A job in the middle of a bundle whose other four jobs succeed."""
    with held(lane.worker, lane.sender, lane.until) as ids:
        ids += [f"{job}-1", f"{job}-2", job, f"{job}-4", f"{job}-5"]
        for job_id in ids:
            lane.sender.send_task(f"sweep.{mode}", [behaviour if job_id == job else "good"], task_id=job_id)
    return dict.fromkeys(ids, DONE) | {job: DEAD if behaviour == "dead" else DONE}


def retried(lane: Lane, job: str) -> dict[str, str]:
    """A job that fails its first attempt and is retried through the inbox and the relay."""
    lane.send("fails_until", job, good=2)
    return {job: DONE}


def dead(lane: Lane, job: str) -> dict[str, str]:
    """A job that can never succeed."""
    lane.send("permanent", job)
    return {job: DEAD}


def with_eta(lane: Lane, job: str) -> dict[str, str]:
    """A job with an ETA."""
    lane.send("credit", job, countdown=1.5)
    return {job: DONE}


def crashing(lane: Lane, job: str) -> dict[str, str]:
    """A job that kills its process on the first attempt. Another pool process records the crash."""
    lane.send("kills_child", job, times=1)
    return {job: DONE}


def outside(lane: Lane, job: str) -> dict[str, str]:
    """A job with external effects."""
    lane.send("outside", job)
    return {job: DONE_OR_UNKNOWN}


def blocked_by_duplicate(lane: Lane, job: str) -> dict[str, str]:
    """A job that times out waiting for a duplicate's uncommitted fence. The duplicate then rolls back."""
    with lane.fence_held(job):
        lane.send("credit", job)
        lane.until(lambda: lane.state.inbox(job), 60, "the delivery is deferred")
    return {job: DONE}


def in_parts(lane: Lane, job: str) -> dict[str, str]:
    """A job with checkpoints that ends with `job.commit()`."""
    lane.send("in_parts", job, key=job)
    return {job: DONE}


def behind_a_lock(lane: Lane, job: str, send: Callable[[Lane, str], dict[str, str]] = in_parts) -> dict[str, str]:
    """The same job while its lock is held."""
    with Session(lane.state.engine.execution_options(isolation_level="READ COMMITTED")) as session:
        take_lock(DirectSql.of(session), f"{lane.name}/{job}", 0)
        ends = send(lane, job)
        lane.until(lambda: not [*lane.points.glob("*.armed")], 60, "it waits for the lock")
    return ends


def own_commits(lane: Lane, job: str, good: int = 1) -> dict[str, str]:
    """A job with `atomic=False` that succeeds on attempt `good`."""
    lane.send("own_commits", job, key=job, good=good)
    return {job: DONE_IN_STEPS}


def own_commits_behind_a_lock(lane: Lane, job: str) -> dict[str, str]:
    """The same job while its lock is held."""
    return behind_a_lock(lane, job, own_commits)


def two_databases(lane: Lane, job: str, good: int = 1) -> dict[str, str]:
    """An atomic job that also writes to a second database, behind `once()`, and succeeds on attempt `good`."""
    lane.send("two_databases", job, good=good)
    return {job: DONE_IN_BOTH}


def keyed(lane: Lane, job: str) -> dict[str, str]:
    """Two jobs with the same ordering key."""
    lane.keyed.put(f"key of {job}", job, f"{job}-next")
    return {job: DONE, f"{job}-next": DONE_NEXT}


def keyed_external(lane: Lane, job: str) -> dict[str, str]:
    """Two ordered jobs with external effects. The key must advance even after an unknown outcome."""
    lane.keyed.put(f"key of {job}", job, f"{job}-next", task="outside")
    return {job: DONE_OR_UNKNOWN, f"{job}-next": DONE_OR_UNKNOWN}


def blocked_by_key(lane: Lane, job: str) -> dict[str, str]:
    """A job that is delivered while another job holds its ordering key."""
    key = f"key of {job}"
    with lane.keyed.held(key):
        lane.keyed.put(key, job, f"{job}-next")
        lane.until(lambda: not [*lane.points.glob("*.armed")], 60, "it is out of turn")
    return {job: DONE, f"{job}-next": DONE_NEXT}


def received(lane: Lane, job: str) -> dict[str, str]:
    """A message from an external source."""
    lane.receive(job, b'{"points": 3}')
    return {job: DONE}


def received_garbage(lane: Lane, job: str) -> dict[str, str]:
    """An unreadable message from an external source."""
    lane.receive(job, b"<points/>")
    return {job: DEAD}


def first_of_a_chain(lane: Lane, job: str) -> dict[str, str]:
    """The first job of a chain."""
    return _chain(lane, job)


def retried_first_of_a_chain(lane: Lane, job: str) -> dict[str, str]:
    """The first job of a chain, retried so that its inbox row tracks the unsent callback."""
    return _chain(lane, job, how="retry")


def _chain(lane: Lane, job: str, **kwargs: Any) -> dict[str, str]:
    def step(job_id: str, **kwargs: Any) -> Any:
        return lane.sender.signature("step", kwargs=kwargs, options={"task_id": job_id, "queue": lane.name})

    chain(step(job, **kwargs), step(f"{job}-next")).apply_async()
    return {job: DONE, f"{job}-next": DONE}

"""Paused jobs do not run on real workers, and each runs once after resuming."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from celery import Celery

from harness import Harness
from harness.ops.jobs.steer import pause, resume
from harness.store.pauses import What
from harness.testing import failpoints
from tests.rigs.workers import State, Worker, on_one_broker, until


@pytest.fixture
def harness(database: str) -> Iterator[Harness]:
    """The operator's harness."""
    app = Celery("tests", broker="memory://", set_as_current=False)
    made = Harness(app, service="tests", database_url=database, sentry=False)

    @made.job(name="credit", shared=False)
    def credit() -> None: ...

    app.finalize()
    yield made
    made.close()


@on_one_broker
def test_paused_jobs_wait_and_run_once(
    harness: Harness, start_worker: Callable[..., Worker], sender: Celery, state: State, tmp_path: Path
) -> None:
    """Pause a job and then a queue, while killing pool processes, the worker and its relay."""
    pause(harness, What.job, "credit", reason="the bank is down", actor="ann")
    points = tmp_path / "points"
    points.mkdir()
    worker = start_worker(environment={failpoints.VARIABLE: str(points)})
    held, other = [uuid4().hex for _ in range(5)], uuid4().hex
    killed = [
        failpoints.arm(points, point, "kill_process", job_id)
        for point, job_id in zip(("wait_written", "wait_committed"), held, strict=False)
    ]
    for job_id in held:
        sender.send_task("credit", task_id=job_id)
    sender.send_task("later", task_id=other)
    until(lambda: all(getattr(state.inbox(each), "relay_error", None) == "paused" for each in held), 60, "held")
    until(lambda: state.fence(other) == "done", 60, "the other job runs")
    assert [state.effects(each) for each in held] == [0] * 5
    until(lambda: all(point.fired for point in killed), 60, "both processes are killed")
    assert [point.fired for point in killed] == [1, 1]
    assert {state.inbox(each).attempts for each in held[1:]} == {0}, "only a process that died cost an attempt"

    worker.kill()
    worker = start_worker()
    resume(harness, What.job, "credit", actor="ann")
    until(lambda: all(state.settled(each) for each in held), 60, "the jobs resume")
    assert [state.effects(each) for each in held] == [1] * 5

    # A queue that is paused while the worker runs.
    begun = time.monotonic()
    pause(harness, What.queue, "jobs", reason="maintenance", actor="ann")
    until(lambda: worker.has_logged("queue jobs is paused"), 60, "the worker has noticed the pause")
    print(f"in force after {time.monotonic() - begun:.1f} s")
    left = [uuid4().hex for _ in range(5)]
    for job_id in left:
        sender.send_task("credit", task_id=job_id)
    worker.find_sidecar("relay").kill()
    until(lambda: worker.has_logged("the relay has ended; starting another one"), 60, "the relay is restarted")
    time.sleep(1.5)  # long enough for a consumer to have taken them
    assert [(state.fence(each), state.inbox(each)) for each in left] == [(None, None)] * 5
    fresh = start_worker()
    time.sleep(1.0)
    assert [state.fence(each) for each in left] == [None] * 5, "a new worker does not consume the paused queue"
    resume(harness, What.queue, "jobs", actor="ann")
    until(lambda: all(state.settled(each) for each in left), 60, "they run")
    assert [state.effects(each) for each in left] == [1] * 5
    assert fresh.alive

"""The real worker and its fail points, on both brokers."""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from celery import Celery

from harness.testing.failpoints import Fault
from harness.testing.worker import Worker, WorkerFailed
from tests.rigs.workers import State


def worker_of(broker_url: str, database: str, folder: Path) -> Worker:
    return Worker(
        "tests.rigs.apps.standard",
        folder,
        broker_url=broker_url,
        database_url=database,
        service="tests",
        environment={"BROKER_URL": broker_url},
    )


@pytest.fixture
def worker(broker_url: str, database: str, tmp_path: Path, state: State) -> Iterator[Worker]:
    with worker_of(broker_url, database, tmp_path / "worker") as worker:
        yield worker


@pytest.fixture
def state(database: str) -> Iterator[State]:
    state = State(database)
    yield state
    state.close()


@pytest.fixture
def sender(broker_url: str) -> Iterator[Celery]:
    with Celery("client", broker=broker_url, set_as_current=False) as app:
        app.conf.task_default_queue = "jobs"
        yield app


#: (point, fault, times)
FAULTS = [
    ("before_handler", Fault.raise_error, 2),
    ("after_handler", Fault.raise_error, 1),
    ("after_fence", Fault.lose_database, 1),
    ("before_commit", Fault.lose_database, 1),
    ("after_commit", Fault.lose_database, 1),
    ("after_handler", Fault.kill_process, 1),
]


@pytest.mark.slow
def test_worker_recovers_from_injected_faults(worker: Worker, sender: Celery, state: State, broker_url: str) -> None:
    armed = []
    for point, fault, times in FAULTS:
        job_id = uuid4().hex
        armed.append((job_id, worker.fail(point, fault, job_id=job_id, times=times)))
        sender.send_task("credit", task_id=job_id)
    for job_id, point in armed:
        assert worker.wait(job_id, "done", 60).ended, point
        assert point.fired == point.times, point
        assert state.effects(job_id) == 1, point

    dead = uuid4().hex
    sender.send_task("permanent", task_id=dead)
    assert worker.wait_dead(dead, reason="permanent", error="never work").attempts == 1
    with pytest.raises(
        WorkerFailed, match=rf"(?s)'{dead}' of tests/permanent: dead \(permanent\).*is not done.*log ends"
    ):
        worker.wait(dead, "done")
    with pytest.raises(WorkerFailed, match=r"(?s)no stored rows.*timed out after 0\.2 s"):
        worker.wait("nobody's", seconds=0.2)

    # Kill the whole worker during the first job.
    job_id = uuid4().hex
    killed = worker.fail("before_commit", "kill_worker")
    sender.send_task("credit", task_id=job_id)
    worker.until(lambda: not worker.alive, what="the fail point kills the worker")
    assert killed.fired == 1
    assert state.effects(job_id) == 0
    if not broker_url.startswith("redis"):
        return  # tests/worker/guarantees/test_kills.py covers redelivery to a new worker on this broker
    worker.start()
    worker.wait(job_id, "done", 60)
    assert state.effects(job_id) == 1


def test_startup_failure_raises(database: str, redis_url: str, tmp_path: Path) -> None:
    worker = worker_of(redis_url, database, tmp_path / "worker")
    worker.app = "no.such.app"
    with pytest.raises(WorkerFailed, match=r"(?s)exited with status \d.*No module named 'no'"):
        worker.start()
    assert not worker.alive

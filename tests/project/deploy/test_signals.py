"""Stop a busy worker in each of the ways that docs/howto/deploy.md lists."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from tests.rigs.workers import ForkedWorker, State, Worker, client, until


@pytest.fixture
def state(database: str) -> Iterator[State]:
    made = State(database)
    yield made
    made.close()


@pytest.fixture
def start(rabbitmq_url: str, database: str, state: State, tmp_path: Path) -> Iterator[Callable[[], Worker]]:
    started: list[Worker] = []

    def begin() -> Worker:
        log = tmp_path / f"worker{len(started)}.log"
        options = ["-I", "tests.project.deploy.jobs"]
        started.append(ForkedWorker(rabbitmq_url, database, log, concurrency=1, options=options, relay="off"))
        return started[-1].start()

    yield begin
    for worker in started:
        worker.stop()


def start_busy_worker(state: State, rabbitmq_url: str, start: Callable[[], Worker], gate: Path) -> tuple[str, Worker]:
    """Start a worker with a job that makes its write and then runs until `gate` exists."""
    job_id, worker = uuid4().hex, start()
    with client(rabbitmq_url) as sender:
        sender.send_task("gated", task_id=job_id, kwargs={"gate": str(gate)})
    until(state.running, 120, "the job is running")
    return job_id, worker


def ended(worker: Worker) -> int:
    assert worker.process is not None
    return worker.process.wait(120)


def test_job_finishes_despite_repeated_sigterm(
    state: State, rabbitmq_url: str, start: Callable[[], Worker], tmp_path: Path
) -> None:
    job_id, worker = start_busy_worker(state, rabbitmq_url, start, tmp_path / "gate")
    worker.terminate()
    until(lambda: worker.has_logged("Warm shutdown"), 60)
    worker.terminate()
    time.sleep(1)  # gives the second signal time to abort the job, which it must not do
    (tmp_path / "gate").touch()
    assert ended(worker) == 0
    assert (state.fence(job_id), state.effects(job_id)) == ("done", 1)


@pytest.mark.parametrize("how", ["SIGQUIT to the worker", "SIGTERM to all its processes"])
def test_interrupted_job_runs_on_another_worker(
    state: State, rabbitmq_url: str, start: Callable[[], Worker], how: str, tmp_path: Path
) -> None:
    job_id, worker = start_busy_worker(state, rabbitmq_url, start, tmp_path / "gate")
    assert worker.process is not None
    if how.startswith("SIGQUIT"):
        worker.process.send_signal(signal.SIGQUIT)
    else:
        os.killpg(worker.process.pid, signal.SIGTERM)
    ended(worker)
    assert (state.fence(job_id), state.effects(job_id)) == (None, 0)
    (tmp_path / "gate").touch()
    start()
    until(lambda: state.settled(job_id), 120)
    assert (state.fence(job_id), state.effects(job_id)) == ("done", 1)
    assert state.sql("SELECT note FROM ledger WHERE job_id = :id", id=job_id) == [("1",)]

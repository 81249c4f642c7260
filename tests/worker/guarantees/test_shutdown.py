"""Shutdown while a job is on its way to a pool process."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

import psutil
import pytest
from celery import Celery

from tests.rigs.queues import messages
from tests.rigs.workers import State, Worker, client, until


def given(start_worker: Callable[..., Worker], sender: Celery, job: str, task: str, **kwargs: object) -> Worker:
    """Return a worker in warm shutdown whose only process is suspended with an unread job."""
    worker = start_worker(concurrency=1, harness_relay="off")
    _pool(worker, signal.SIGSTOP)
    sender.send_task(task, kwargs=kwargs, task_id=job)
    until(lambda: worker.has_logged(f"[{job}] received"), 60)
    time.sleep(0.3)
    worker.terminate()
    until(lambda: worker.has_logged("Warm shutdown"), 60)
    return worker


def _pool(worker: Worker, number: int) -> None:
    assert worker.process is not None
    for child in psutil.Process(worker.process.pid).children():
        child.send_signal(number)


def test_job_accepted_during_shutdown_is_acknowledged(
    start_worker: Callable[..., Worker], sender: Celery, state: State, broker_url: str
) -> None:
    """Plain Celery would run the job, wait half a minute and return the message to the broker."""
    worker = given(start_worker, sender, "just given", "credit")
    time.sleep(0.1)
    _pool(worker, signal.SIGCONT)
    assert worker.process is not None
    worker.process.wait(25)
    assert (state.effects("just given"), state.fence("just given")) == (1, "done")
    assert messages(broker_url) == 0, "it is acknowledged"


def test_process_that_accepts_no_job_is_ended_and_the_job_redelivered_without_an_attempt(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    worker = given(start_worker, sender, "unread", "credit")
    assert worker.process.wait(20) == 0
    assert state.fence("unread") is None
    second = start_worker()
    until(lambda: state.settled("unread"), 60)
    second.wait_for_log("completed job_id=unread task=credit attempt=1")
    assert (state.effects("unread"), state.letters()) == (1, [])


@pytest.mark.slow
def test_cold_shutdown_ends_a_process_that_has_half_a_job(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    """Plain Celery would wait for it forever."""
    worker = start_worker(concurrency=1, harness_relay="off")
    assert worker.process is not None
    _pool(worker, signal.SIGSTOP)
    sender.send_task("credit", task_id="large", kwargs={"more_than_a_pipe_holds": "x" * 1_000_000})
    worker.wait_for_log("[large] received")
    time.sleep(0.3)
    worker.process.send_signal(signal.SIGQUIT)
    worker.wait_for_log("Hitting Ctrl+C again")
    _pool(worker, signal.SIGCONT)
    until(lambda: not worker.alive, 60, "the worker exits")
    start_worker()
    assert until(lambda: state.letter("large"), 60).reason == "invalid_payload"


class InterruptedWorker(Worker):
    app = "tests.worker.guarantees.interrupted_app"


@pytest.mark.slow
@pytest.mark.xfail(strict=False, reason="Celery's signal handler uses the connection that it has interrupted")
@pytest.mark.parametrize("call", ["read", "write"])
def test_cold_shutdown_in_the_middle_of_a_frame_ends_the_worker(rabbitmq_url, database, tmp_path, call):
    worker = InterruptedWorker(rabbitmq_url, database, tmp_path / "worker.log", environment={"INTERRUPTED_CALL": call})
    try:
        worker.launch()
        worker.wait_for_log(" ready.")
        with client(rabbitmq_url) as sender:
            sender.send_task("credit")
        worker.wait_for_log("Hitting Ctrl+C again")
        until(lambda: not worker.alive, 20, "the worker exits")
    finally:
        worker.end()

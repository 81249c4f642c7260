"""Each outcome of a job on a real worker, and the rows that it leaves."""

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery

from harness.worker.pool.prefork import detect_dead_processes
from tests.rigs.workers import State, Worker, until

DEAD = [
    ("fails", {}, "exhausted", 5, "ValueError"),
    ("credit", {"points": "many"}, "invalid_payload", 1, "InvalidPayload"),
    ("credit", {"points": -1}, "invalid_payload", 1, "InvalidPayload"),
    ("credit", {"wrong": 1}, "invalid_payload", 1, "InvalidPayload"),
    ("permanent", {}, "permanent", 1, "Permanent"),
    ("kills_child", {}, "crashed", 5, "WorkerLostError"),
    ("commits", {}, "permanent", 1, "TransactionRefused"),
    ("swallows", {}, "permanent", 1, "TransactionRefused"),
    ("swallows_sql_error", {}, "permanent", 1, "TransactionRefused"),
    ("soft", {}, "timed_out", 1, "SoftTimeLimitExceeded"),
    ("sleeps", {"where": "database"}, "timed_out", 5, "TimeLimitExceeded"),
    ("raises", {"what": "system_exit"}, "exhausted", 1, "SystemExit"),
    ("raises", {"what": "keyboard_interrupt"}, "exhausted", 1, "KeyboardInterrupt"),
    ("raises", {"what": "generator_exit"}, "exhausted", 1, "GeneratorExit"),
    ("raises", {"what": "recursion"}, "exhausted", 1, "RecursionError"),
    ("raises", {"what": "memory"}, "exhausted", 1, "MemoryError"),
    ("raises", {"what": "speechless"}, "exhausted", 1, "Speechless"),
    ("raises", {"what": "reject"}, "permanent", 1, "Reject"),
    ("raises", {"what": "ignore"}, "permanent", 1, "Ignore"),
    ("raises", {"what": "bug"}, "exhausted", 1, "NameError"),
    ("raises", {"what": "misfit"}, "exhausted", 1, "TypeError"),
    ("raises", {"what": "none"}, "exhausted", 1, "AttributeError"),
    ("tries_some", {"key": True}, "exhausted", 5, "KeyError"),
    ("tries_some", {"key": False}, "permanent", 1, "ValueError"),
    ("raises", {"what": "group"}, "exhausted", 1, "ValueError"),
    ("raises", {"what": "unpicklable"}, "exhausted", 1, "Local"),
]
DONE = [
    ("credit", {"points": 7}),
    ("fails_until", {"good": 3}),
    ("kills_child", {"times": 1}),
    ("later", {}),
    ("celery_retry", {}),
    ("returns_unserialisable", {}),
    ("kills_connection", {"times": 2}),
    ("shared", {"n": 1}),
]


@pytest.mark.usefixtures("odd_jobs", "worker")
def test_every_outcome_is_recorded(sender: Celery, state: State) -> None:
    dead = [(uuid4().hex, *case) for case in DEAD]
    done = [(uuid4().hex, *case) for case in DONE]
    for job_id, task, kwargs, *_ in [*dead, *done]:
        sender.send_task(task, kwargs=kwargs, task_id=job_id)
    for job_id, task, kwargs, *_ in [*dead, *done]:
        until(lambda job_id=job_id: state.settled(job_id), 120, f"{task} {kwargs} settled")
    for job_id, task, kwargs, reason, attempts, error in dead:
        letter = state.letter(job_id)
        assert letter is not None, (task, kwargs)
        assert (letter.reason, letter.attempts) == (reason, attempts), (task, kwargs)
        assert error in letter.error_type, (task, kwargs)
        if task in ("swallows", "swallows_sql_error"):
            assert "The error was DivisionByZero: division by zero" in letter.error_message
        if error == "Ignore":
            assert "To end it successfully, return" in letter.error_message
        assert len(letter.failures) == attempts, (task, kwargs)
        assert all(failure["at"] and failure["worker"] for failure in letter.failures)
        assert state.effects(job_id) == 0, (task, kwargs)
        assert letter.correlation_id == job_id
    for job_id, task, kwargs in done:
        assert state.fence(job_id) == "done", (task, kwargs)
        assert state.effects(job_id) == 1, (task, kwargs)
        assert state.letter(job_id) is None, (task, kwargs)


@pytest.mark.slow
@pytest.mark.usefixtures("odd_jobs")
def test_soft_limit_at_or_above_hard_limit_is_ignored(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    """The hard limit applies whether the limits come from the configuration, the job or the message."""
    worker = start_worker(concurrency=3, task_soft_time_limit=60)
    sender.send_task("sleeps", ("handler",), task_id="of_the_job")
    sender.send_task("race", (30,), task_id="of the message", time_limit=1)
    sender.send_task("soft", task_id="equal", time_limit=1, soft_time_limit=1)
    for job_id in ("of the message", "equal"):
        letter = until(lambda job_id=job_id: state.letter(job_id), 20, job_id)
        assert (letter.reason, letter.error_type) == ("timed_out", "TimeLimitExceeded")
    until(lambda: worker.has_logged(" deferred job_id=of_the_job "), 20, "its first attempt is ended")


@pytest.mark.usefixtures("odd_jobs", "no_redelivery")
def test_death_just_before_time_limit_counts_as_crash(
    sender: Celery, state: State, start_worker: Callable[..., Worker], tmp_path: Path
) -> None:
    worker, job_id, gate = start_worker(concurrency=1, harness_relay="off"), uuid4().hex, tmp_path / "gate"
    sender.send_task("gated", kwargs={"gate": str(gate)}, task_id=job_id, time_limit=5)
    inspect = sender.control.inspect(timeout=60, limit=1)
    [running] = until(lambda: gate.exists() and inspect.active().popitem()[1], 60, "the job is running")
    assert worker.process is not None
    os.kill(worker.process.pid, signal.SIGSTOP)
    os.kill(running["worker_pid"], signal.SIGKILL)
    # When the parent resumes, the limit has passed and the child is dead. It checks the limit first.
    time.sleep(5.5)
    os.kill(worker.process.pid, signal.SIGCONT)
    until(lambda: worker.has_logged(f" deferred job_id={job_id} "), 60, "the attempt is recorded")
    [line] = [line for line in worker.text().splitlines() if f" deferred job_id={job_id} " in line]
    assert "error_type=WorkerLostError" in line


def test_late_exit_status_is_noticed() -> None:
    """The pool checks when the child's pipe closes, and otherwise not for another five seconds."""
    dying, well = SimpleNamespace(_sentinel_poll=None), SimpleNamespace(_sentinel_poll=7)
    polls, timers = [], list[Any]()

    def maintain_pool() -> None:
        polls.append(1)
        if len(polls) == 3:
            pool._pool.remove(dying)

    pool = type("Pool", (), {"_pool": [dying, well], "maintain_pool": lambda self: maintain_pool()})()
    hub = SimpleNamespace(call_later=lambda *timer: timers.append(timer))
    for _ in range(2):  # again after the connection to the broker was lost
        detect_dead_processes(SimpleNamespace(_pool=pool), hub)
    pool.maintain_pool()
    while timers:
        after, callback, *arguments = timers.pop()
        assert after < 0.1
        callback(*arguments)
    assert len(polls) == 3


@pytest.mark.usefixtures("worker")
def test_redelivery_after_recorded_failure_does_not_run(sender: Celery, state: State) -> None:
    job_id = uuid4().hex
    sender.send_task("fails", task_id=job_id)
    until(lambda: state.letter(job_id), 30, "dead letter")
    sender.send_task("fails", task_id=job_id)
    marker = uuid4().hex
    sender.send_task("credit", task_id=marker)
    until(lambda: state.settled(marker))
    letter = state.letter(job_id)
    assert letter.attempts == 5
    assert len(letter.failures) == 5
    assert state.inbox(job_id) is None


@pytest.mark.usefixtures("worker")
def test_eta_waits_in_the_inbox(sender: Celery, state: State) -> None:
    job_id = uuid4().hex
    sender.send_task("credit", task_id=job_id, countdown=6)
    row = until(lambda: state.inbox(job_id), 20, "waits in the inbox")
    assert row.attempts == 0
    assert state.effects(job_id) == 0
    until(lambda: state.settled(job_id), 20)
    assert state.effects(job_id) == 1


@pytest.mark.slow
def test_services_are_isolated(start_worker: Callable[..., Worker], sender: Celery, state: State) -> None:
    job_id = uuid4().hex
    for service in ("one", "two"):
        start_worker(service=service, concurrency=1, task_default_queue=service)
        sender.send_task("fails_until", kwargs={"good": 2}, task_id=job_id, queue=service)
    until(lambda: state.effects(job_id) == 2, 30, "each service's effect")
    rows = state.sql("SELECT consumer, state FROM core.processed_jobs WHERE job_id = :id ORDER BY 1", id=job_id)
    assert [tuple(row) for row in rows] == [("one/fails_until", "done"), ("two/fails_until", "done")]


@pytest.mark.usefixtures("worker")
def test_plain_tasks_stay_plain(sender: Celery, state: State) -> None:
    marker = uuid4().hex
    sender.send_task("plain", args=[1], task_id=uuid4().hex)
    sender.send_task("credit", task_id=marker)
    until(lambda: state.settled(marker))
    assert state.sql("SELECT count(*) FROM core.processed_jobs")[0][0] == 1

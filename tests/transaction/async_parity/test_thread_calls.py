"""Calls in the default executor that outlive their job."""

import asyncio
import queue
import threading

import pytest

from harness.db.pooling import event_loop
from harness.transaction.guesses import tasks
from harness.transaction.guesses.soft_limit import run_handler


@pytest.fixture(autouse=True)
def own_loop(monkeypatch):
    monkeypatch.setattr(event_loop, "_loops", {})
    monkeypatch.setattr(event_loop, "_find_current_loop", lambda: None)
    yield
    event_loop.JobLoop.get().loop.close()


def start_in_executor(function):
    return asyncio.get_running_loop().run_in_executor(None, function)


def start_in_task(function):
    return asyncio.create_task(asyncio.to_thread(function))


@pytest.mark.parametrize("start", [start_in_executor, start_in_task])
def test_blocked_call_does_not_hold_its_job_and_completes_later(start, monkeypatch, caplog):
    monkeypatch.setattr(tasks, "_CALL_TIMEOUT", 0.01)
    released, results = threading.Event(), queue.Queue()

    async def handler():
        start(lambda: results.put(released.wait(30)))

    run_handler("listen", handler())
    released.set()
    assert results.get(timeout=30) is True
    assert "Job listen stopped waiting" in caplog.text

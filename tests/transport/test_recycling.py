"""On `harness://`, replacing a pool process neither adds a slot nor loses one."""

import os
import signal

import psutil
import pytest

from tests.features.tracking.shop import Shop
from tests.rigs.workers import until


@pytest.fixture
def shop(database, tmp_path):
    with Shop("harness://", database, tmp_path) as made:
        yield made


def count_messages(shop):
    return len(shop.state.sql("SELECT FROM core.inbox WHERE task = 'untracked'"))


@pytest.mark.parametrize("setting", ["worker_max_tasks_per_child", "worker_max_memory_per_child"])
def test_killed_worker_loses_only_its_running_tasks_after_recycling(shop, setting):
    for number in range(8):
        shop.send(f"short-{number}", task="untracked")
    waiting = [shop.send(f"long-{number}", "wait", task="untracked").id for number in range(12)]
    worker = shop.start(concurrency=2, **{setting: 1})
    until(lambda: sum(map(shop.calls, waiting)) == 2, 60)
    assert shop.client.control.ping(timeout=60, limit=1)
    worker.kill()
    assert count_messages(shop) == 10


def test_slots_survive_crashes_and_time_limits_among_recycled_processes(shop):
    for _ in range(2):
        shop.send(None, "kill", task="untracked")
        shop.send(None, task="untracked")
        shop.send(None, "wait", task="untracked", time_limit=0.5)
        shop.send(None, "exit", task="untracked")
    waiting = [shop.send(f"long-{number}", "wait", task="untracked").id for number in range(6)]
    shop.start(concurrency=2, worker_max_tasks_per_child=1)
    until(lambda: sum(map(shop.calls, waiting)) == 2, 60)
    assert count_messages(shop) == 4


def test_slot_survives_the_revocation_of_a_task_that_was_sent_to_an_exiting_process(shop):
    worker = shop.start(concurrency=1, worker_max_tasks_per_child=1)
    [process] = psutil.Process(worker.process.pid).children()
    os.kill(process.pid, signal.SIGSTOP)
    shop.send("revoked", task="untracked")
    until(lambda: not count_messages(shop), 60)
    assert shop.client.control.revoke("revoked", reply=True, timeout=60, limit=1)
    process.kill()
    until(shop.send("next", task="untracked").successful, 60)

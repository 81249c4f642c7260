"""What a job promises, on a real worker and beat. The jobs are in `rigs/apps/specification.py`.

Each writes a row to a ledger, which `state.effects` counts.
"""

from datetime import datetime

import pytest

from tests.rigs.forked import Forked
from tests.rigs.workers import ROOT, ForkedWorker, until


class Shop(ForkedWorker):
    app = "tests.rigs.apps.specification"


@pytest.fixture(autouse=True)
def worker(broker_url, database, state, tmp_path):
    started = Shop(broker_url, database, tmp_path / "worker.log").start()
    yield started
    started.end()


@pytest.fixture
def beat(worker, tmp_path):
    command = ["-A", worker.app, "beat", "--schedule", str(tmp_path / "schedule")]
    process = Forked(command, ROOT, worker.environment, tmp_path / "beat.log")
    yield
    process.kill()
    process.wait()


def open_account(state, account):
    state.sql("INSERT INTO ledger (note) VALUES (:account)", account=account)


def test_duplicates_write_once(worker, sender, state):
    for _ in range(3):
        sender.send_task("credit", [50], task_id="order-1")
    until(lambda: worker.text().count("duplicate job_id=order-1") == 2)
    assert (state.fence("order-1"), state.effects("order-1")) == ("done", 1)


def test_poison_payload_is_not_retried(sender, state):
    sender.send_task("credit", ["fifty"], task_id="order-1")
    letter = until(lambda: state.letter("order-1"))
    assert (letter.reason, len(letter.failures)) == ("invalid_payload", 1)
    assert (state.inbox("order-1"), state.effects("order-1")) == (None, 0)


def test_failure_gets_five_tries_with_backoff_and_then_a_dead_letter(sender, state):
    sender.send_task("fails", task_id="order-1")
    for attempt, shortest in enumerate([30, 60, 120, 240], 1):
        (row,) = until(lambda n=attempt: state.sql("SELECT * FROM core.inbox WHERE attempts = :n", n=n))
        delay = row.available_at - datetime.fromisoformat(row.failures[-1]["at"])
        assert shortest - 10 < delay.total_seconds() < 2 * shortest + 10
        state.sql("UPDATE core.inbox SET available_at = now()")  # instead of waiting
    letter = until(lambda: state.letter("order-1"))
    assert letter.reason == "exhausted"
    assert [failure["message"] for failure in letter.failures] == ["the bank is down"] * 5
    assert state.effects("order-1") == 0


def test_management_task_replays_under_the_same_id(sender, state):
    sender.send_task("pay", ["A"], task_id="order-1")
    letter = until(lambda: state.letter("order-1"))
    open_account(state, "A")
    sender.send_task("harness.replay", [letter.id])
    until(lambda: state.fence("order-1") == "done")
    assert (state.letter("order-1"), state.effects("order-1")) == (None, 1)


def test_beat_replays_a_job_that_can_succeed(beat, sender, state):
    for account in "AB":
        sender.send_task("pay_when_open", [account], task_id=account)
    until(lambda: len(state.letters()) == 2)
    open_account(state, "B")
    until(lambda: state.fence("B") == "done")
    assert (state.effects("A"), state.effects("B"), state.fence("A")) == (0, 1, "dead")


def test_beat_prunes_expired_ids_but_no_open_dead_letter(beat, sender, state):
    for job_id, points in [("old", 1), ("new", 1), ("dead", "fifty")]:
        sender.send_task("credit", [points], task_id=job_id)
        until(lambda job_id=job_id: state.settled(job_id))
    state.sql("UPDATE core.processed_jobs SET processed_at = now() - interval '8 days' WHERE job_id <> 'new'")
    until(lambda: state.fence("old") is None)
    assert (state.fence("new"), state.fence("dead"), state.letter("dead").reason) == ("done", "dead", "invalid_payload")

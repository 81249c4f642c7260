"""What a job promises, on a real worker and beat. The jobs are in `rigs/apps/specification.py`.

Each writes a row to a ledger, which `state.effects` counts.
"""

import re
from datetime import UTC, datetime, timedelta

import pytest

from tests.rigs.forked import Forked
from tests.rigs.specification import broker_url, sender, worker
from tests.rigs.workers import ROOT, until

__all__ = ["broker_url", "sender", "worker"]

#: A bare `Harness(app)` on each broker, and then the README's `sessions=` and `database="django"`.
SETUPS = [
    pytest.param("rabbitmq", None, id="rabbitmq", marks=pytest.mark.rabbitmq),
    pytest.param("redis", None, id="redis", marks=pytest.mark.redis),
    pytest.param("harness://", None, id="harness://", marks=pytest.mark.slow),
    pytest.param("harness://", "sessions", id="readme"),
    pytest.param("redis", "django", id="django", marks=pytest.mark.redis),
]
pytestmark = [
    pytest.mark.usefixtures("worker"),
    pytest.mark.parametrize(("broker_url", "worker"), SETUPS, indirect=True),
]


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


def read_delays(worker, attempt, count):
    """Return the logged delays, in seconds, once `count` jobs have failed this attempt."""
    pattern = rf" deferred job_id=\S+ task=\S+ attempt={attempt} .* delay=(\S+)"
    until(lambda: len(re.findall(pattern, worker.text())) == count)
    return [*map(float, re.findall(pattern, worker.text()))]


def test_backoff_has_jitter_and_a_cap_of_one_hour(worker, sender, state):
    for _ in range(20):
        sender.send_task("fails_for_long")
    first = read_delays(worker, 1, 20)
    state.sql("UPDATE core.inbox SET attempts = 11, available_at = now()")  # without a cap, 17 hours would follow
    capped = read_delays(worker, 12, 20)
    assert 30 <= min(first) < min(first) + 5 < max(first) <= 60
    assert 1800 <= min(capped) < min(capped) + 300 < max(capped) <= 3600
    due = state.sql("SELECT FROM core.inbox WHERE available_at - now() BETWEEN '25 min' AND '1 hour'")
    assert len(due) == 20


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


def test_beat_replays_no_job_that_may_have_run_or_has_expired(beat, sender, state):
    open_account(state, "A")
    long_ago = datetime.now(UTC) - timedelta(days=8)
    sender.send_task("pay_when_open", ["A"], task_id="late", headers={"harness_sent_at": long_ago.isoformat()})
    sender.send_task("pay_when_open", [7], task_id="poison", headers={"harness_sent_at": long_ago.isoformat()})
    sender.send_task("pay_when_open", ["A"], task_id="expired", headers={"expires": long_ago.isoformat()})
    until(lambda: sum(bool(letter.surfaced) for letter in state.letters()) == 3)
    assert (state.letter("late").reason, state.letter("expired").reason) == ("too_old", "expired")
    assert "may already have run" in state.letter("poison").surfaced
    assert (state.effects("late"), state.effects("expired")) == (0, 0)


def test_beat_prunes_expired_ids_but_no_open_dead_letter(beat, sender, state):
    for job_id, points in [("old", 1), ("new", 1), ("dead", "fifty")]:
        sender.send_task("credit", [points], task_id=job_id)
        until(lambda job_id=job_id: state.settled(job_id))
    days = "CASE job_id WHEN 'new' THEN 6 ELSE 8 END"
    state.sql(f"UPDATE core.processed_jobs SET processed_at = now() - {days} * interval '1 day'")
    until(lambda: state.fence("old") is None)
    assert (state.fence("new"), state.fence("dead"), state.letter("dead").reason) == ("done", "dead", "invalid_payload")

"""On a real worker: tasks review dead letters, a replay passes bad jobs, and callbacks survive a lost connection."""

from contextlib import closing

import pytest
import redis
from celery import Celery

from harness import Harness
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from harness.ops.letters.bulk_queries import BulkRequest
from harness.store.dead_letter_search import Filter
from tests.rigs.workers import ForkedWorker, until


@pytest.fixture
def broker_url(redis_url, monkeypatch):
    monkeypatch.setattr(ForkedWorker, "app", "tests.ops.letters.reviewing_app")
    return redis_url


@pytest.fixture
def harness(database, state):
    with Celery("tests", set_as_current=False) as app, closing(Harness(app, database_url=database)) as harness:
        yield harness


def test_documented_periodic_task_replays_three_times(start_worker, sender, harness):
    worker = start_worker(concurrency=1)
    letters = harness.dead_letters()
    sender.send_task("shop.send_mail")
    for replays in range(4):
        until(lambda replays=replays: [each.replays for each in letters.list()] == [replays], 60)
        sender.send_task("shop.resend_mail", task_id=f"sweep-{replays}")
    worker.wait_for_log("[sweep-3] succeeded")
    assert [each.replays for each in letters.list()] == [3]


def test_discard_in_a_job_outlasts_its_rollback(start_worker, sender, harness):
    start_worker(concurrency=1)
    letters = harness.dead_letters()
    sender.send_task("shop.send_mail")
    until(letters.count, 60)
    sender.send_task("discard_and_fail", task_id="cleaner")
    until(lambda: letters.count(job_id="cleaner"), 60)
    assert [each.reviewer for each in letters.list(status="discarded")] == ["cleaner"]


def test_bulk_replay_passes_scattered_failures_and_waits_in_an_outage(start_worker, sender, harness, state):
    start_worker(concurrency=1)
    broken = [True, False, True, False, True, False, True, True, False]
    for number, is_broken in enumerate(broken):
        sender.send_task("pay", [is_broken], task_id=str(number))
        until(lambda number=number: state.letter(str(number)), 60)
    state.sql("INSERT INTO ledger DEFAULT VALUES")
    bulk = Admin(harness, Identity.superuser("operator")).bulk
    act_id = bulk.start(BulkRequest("replay", rate=0.001, stop_after=2), Filter(), expect=len(broken))

    def has_run(job_id):
        bulk.advance(act_id)
        return state.fence(job_id) == "done" or getattr(state.inbox(job_id), "failures", None)

    allow_one = "UPDATE core.bulk_acts SET paced_at = now() WHERE leased_until <= now() RETURNING id"
    for number in range(len(broken) - 1):
        until(lambda number=number: has_run(str(number)), 60)
        until(lambda: state.sql(allow_one), 60)
    operation = bulk.advance(act_id)
    assert (operation.succeeded, operation.retrying, operation.waiting) == (3, 2, 1)


@pytest.mark.parametrize("adapter", ["django", "sessions"])
def test_gate_in_the_watch_recovers_from_a_lost_connection(start_worker, sender, state, adapter):
    state.sql("CREATE SEQUENCE asked")
    worker = start_worker(concurrency=1, environment={"TEST_ADAPTER": adapter})
    sender.send_task("gated", task_id="a")
    until(lambda: getattr(state.letter("a"), "replays", 0), 60)
    assert "connection" in worker.text()


def test_reader_and_subscriber_recover_from_a_lost_django_connection(start_worker, redis_url, state):
    start_worker(concurrency=1, environment={"TEST_ADAPTER": "django"})

    def count(caller):
        return len(state.sql(f"SELECT id FROM ledger WHERE note = '{caller}'"))

    def receive(total):
        with redis.Redis.from_url(redis_url) as client:
            client.lpush("orders", "{}")
        until(lambda: len(state.sql("SELECT 1 FROM core.processed_jobs WHERE state = 'done'")) == total, 60)

    receive(1)
    until(lambda: count("subscriber"), 60)
    theirs = "datname = current_database() AND query ~ '^INSERT INTO ledger'"
    assert len(state.sql(f"SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE {theirs}")) == 2
    receive(2)
    receive(3)
    until(lambda: count("subscriber") > 1, 60)
    assert (count("reader"), state.letters()) == (3, [])


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="Only Django's connections are replaced for a reader")
def test_reader_recovers_from_a_lost_connection_of_a_scoped_session(start_worker, redis_url, state):
    state.sql("CREATE SEQUENCE asked")
    state.sql("INSERT INTO ledger DEFAULT VALUES")
    start_worker(concurrency=1, environment={"TEST_ADAPTER": "sessions", "TEST_READER": "1"})
    with redis.Redis.from_url(redis_url) as client:
        client.lpush("payments", '{"number": 1}', '{"number": 2}')
    until(lambda: state.fence("read") == "done" or len(state.letters()) == 2, 60)
    assert state.fence("read") == "done", state.letters()[-1].error_message

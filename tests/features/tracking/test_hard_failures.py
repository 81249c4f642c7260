"""Failures that strain a worker leave dead letters too: bursts, fatal tasks and messages that a pool rejects."""

import json
import pickle
import re

import pytest
from sqlalchemy import text

from harness.features.tracking.writer import MAX_BACKLOG_BYTES
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

MEGABYTE = "x" * 2**20
#: Enough tasks of one megabyte to exceed the memory that an outage may use.
BURST = MAX_BACKLOG_BYTES // 2**20 + 16
WAITING = """
    SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
    WHERE d.datname = current_database() AND relation = 'core.dead_letters'::regclass AND NOT granted
"""


@pytest.fixture(params=[pytest.param("redis", marks=pytest.mark.redis), "postgresql"])
def shop(request, database, tmp_path):
    broker = request.getfixturevalue("redis_url") if request.param == "redis" else "harness://"
    with Shop(broker, database, tmp_path) as made:
        yield made


def count_letters(shop):
    return shop.state.sql("SELECT count(*) FROM core.dead_letters")[0][0]


def start_burst(shop, task="early"):
    ids = {f"large-{number}" for number in range(BURST)}
    for task_id in ids:
        shop.send(task_id, "wait", "raise", task=task, kwargs={"_padding": MEGABYTE})
    until(lambda: ids <= shop.events().keys(), 180)
    return ids


def send_body(shop, task_id, task, body, **headers):
    """Publish a JSON body as it is. Celery's producer cannot encode every depth that a worker can decode."""
    with shop.client.producer_or_acquire() as producer:
        producer.publish(
            body,
            content_type="application/json",
            content_encoding="utf-8",
            headers={"id": task_id, "task": task, **headers},
            routing_key=shop.queue,
        )


def nest(depth):
    return "[" * depth + "]" * depth


@pytest.mark.slow
def test_burst_of_large_failures_is_recorded_in_full(shop):
    worker = shop.start("gevent", concurrency=BURST)
    ids = start_burst(shop, task="late")
    # The lock holds up the first dead letter, so that all the other failures wait behind it.
    with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
        blocker.execute(text("LOCK core.dead_letters IN SHARE MODE"))
        shop.release(ids.pop())
        until(lambda: shop.state.sql(WAITING), 60)
        for task_id in ids:
            shop.release(task_id)
        until(lambda: len(re.findall("raised unexpected", worker.text())) == BURST, 120)
    until(lambda: count_letters(shop) == BURST or worker.has_logged("not recorded"), 180)
    assert not worker.has_logged("not recorded")


def test_outage_drops_no_failure_whose_copy_is_stored(redis_url, own_postgres, own_database, tmp_path):
    with Shop(redis_url, own_database, tmp_path) as shop:
        worker = shop.start("threads", concurrency=BURST)
        ids = start_burst(shop)
        until(lambda: shop.running() == ids, 120)
        own_postgres.stop()
        for task_id in ids:
            shop.release(task_id)
        until(lambda: len(re.findall("raised unexpected", worker.text())) == BURST, 120)
        shop.send("beyond-the-limit", "raise")
        worker.wait_for_log("[beyond-the-limit] failed with ValueError, which was not recorded")
        own_postgres.start()
        until(lambda: count_letters(shop) == BURST, 180)
        assert worker.text().count("not recorded") == 1


@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_task_that_kills_its_worker_leaves_a_dead_letter(shop, pool):
    settings = {"harness_track_timeout": 2, "broker_transport_options": {"heartbeat_timeout": 2}}
    shop.send("fatal", "kill_worker")
    for _ in range(3):
        worker = shop.start(pool, may_be_killed=True, **settings)
        until(lambda worker=worker: not worker.alive or shop.state.letter("fatal"), 90)
        if worker.alive and shop.send("next").get(60) == 0:
            break
    assert worker.alive
    assert shop.dead_letter("fatal").error_type == "WorkerVanished"
    # On Redis, a thread can kill the worker before the event loop has acknowledged a first delivery.
    assert shop.calls("fatal") <= (2 if pool == "threads" and shop.harness is None else 1)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_copy_is_stored_before_the_postgresql_transport_deletes_the_message(database, tmp_path, pool):
    with Shop("harness://", database, tmp_path) as shop:
        worker = shop.start(pool)
        until(shop.send("first").successful, 60)
        until(lambda: not shop.running())
        shop.state.sql("""
            CREATE FUNCTION note_ack() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO ledger (job_id, note)
                SELECT OLD.job_id, count(*) FROM core.tracked_runs;
                RETURN OLD;
            END $$;
            CREATE TRIGGER note_ack BEFORE DELETE ON core.inbox FOR EACH ROW EXECUTE FUNCTION note_ack()
        """)
        until(shop.send("second").successful, 60)
        copies = [row.note for row in shop.state.sql("SELECT note FROM ledger")]
        assert copies == ["1"] or worker.has_logged("Tracking cannot write")


def find_unpicklable_depth():
    """Return a depth that JSON decodes and pickle cannot encode. Both depend on the size of the stack."""
    for depth in range(5000, 1_000_000, 5000):
        value = json.loads(nest(depth))
        try:
            pickle.dumps(value)
        except RecursionError:
            return depth + 5000
    raise AssertionError("pickle has encoded every depth")


def test_arguments_that_cannot_be_pickled_leave_dead_letters_and_free_their_slots(shop):
    body = f"[[{nest(find_unpicklable_depth())}], {{}}, null]"
    cases = {f"{task}-{number}": task for task in ("early", "late", "untracked") for number in (1, 2)}
    for task_id, task in cases.items():
        send_body(shop, task_id, task, body)
    send_body(shop, "scheduled", "early", body, eta="2020-01-01T00:00:00+00:00")
    worker = shop.start(concurrency=1)
    for task_id in (*cases, "scheduled"):
        assert shop.dead_letter(task_id).error_type == "RecursionError"
    until(shop.send("next").successful, 60)
    until(lambda: not shop.running())
    assert shop.client.AsyncResult("early-1").failed()
    assert count_letters(shop) == len(cases) + 1
    worker.terminate()
    until(lambda: not worker.alive, 60)
    assert worker.process.poll() == 0
    assert shop.state.sql("SELECT job_id FROM core.inbox") == []


@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_malformed_message_leaves_a_dead_letter_on_an_in_process_pool(shop, pool):
    shop.start(pool)
    send_body(shop, "callbacks", "early", "[[], {}, [1]]")
    assert shop.dead_letter("callbacks").reason == "undecodable"
    until(shop.send("next").successful, 60)
    until(lambda: not shop.running())


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_deeply_nested_header_does_not_stop_tracking(redis_url, database, tmp_path, pool):
    with Shop(redis_url, database, tmp_path) as shop:
        shop.start(pool)
        send_body(shop, "header", "early", '[["raise"], {}, null]', deep=json.loads(nest(600)))
        shop.send("next", "raise")
        assert shop.dead_letter("header").error_type == "ValueError"
        assert shop.dead_letter("next").error_type == "ValueError"

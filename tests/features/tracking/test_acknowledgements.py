"""PostgreSQL has a run before the broker forgets its message, and the event loop never waits for that."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import closing

import psycopg2
import pytest
from redis import Redis
from sqlalchemy import text

from tests.features.tracking.shop import Shop
from tests.rigs.silent_proxy import SilentProxy
from tests.rigs.workers import until


@pytest.fixture
def proxy(database):
    made = SilentProxy(database)
    yield made
    made.close()


def list_unacknowledged(shop):
    with Redis.from_url(shop.broker) as broker:
        return set(re.findall(r'"id": "([\w-]+)"', b"".join(broker.hvals("unacked")).decode()))


def hold_row_of_long(shop, proxy):
    """Hold the statement that stores the task `long`. Return the events that announce it and that let it pass."""
    is_held, may_pass = threading.Event(), threading.Event()

    def hold_copy(link, data):
        if b"INSERT INTO core.tracked_runs" in data and b"'long'" in data:
            is_held.set()
            may_pass.wait(120)

    shop.environment |= {"HARNESS_DATABASE_URL": proxy.url, "WRITE_TIMEOUT": "120"}
    proxy.on_request = hold_copy
    return is_held, may_pass


def drop_connections(broker):
    own = broker.client_info()
    for client in broker.client_list():
        if int(client["db"]) == own["db"] and int(client["id"]) != own["id"]:
            broker.client_kill_filter(_id=client["id"])


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_worker_keeps_running_tasks_while_an_acknowledgement_waits(redis_url, database, proxy, tmp_path, pool):
    with Shop(redis_url, database, tmp_path) as shop:
        is_held, may_pass = hold_row_of_long(shop, proxy)
        shop.start(pool, harness_run_lease=300)
        shop.send("long", "wait")
        assert is_held.wait(60)
        for number in range(12):  # more than the worker may prefetch
            until(shop.send(f"short-{number}").successful, 60)
        until(lambda: list_unacknowledged(shop) == {"long"})
        may_pass.set()
        until(lambda: not list_unacknowledged(shop))
        assert shop.running() == {"long"}


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_reconnect_does_not_repeat_a_task_whose_acknowledgement_waits(redis_url, database, tmp_path, pool):
    with Shop(redis_url, database, tmp_path) as shop, Redis.from_url(redis_url) as broker:
        shop.environment["WRITE_TIMEOUT"] = "5"
        worker = shop.start(pool)
        with closing(psycopg2.connect(database)) as blocker:
            blocker.cursor().execute("LOCK core.tracked_runs")
            shop.send("long", "wait")
            until(lambda: shop.calls("long"), 60)
            drop_connections(broker)
            worker.wait_for_log("Connection to broker lost")
        shop.release("long")
        until(shop.send("next").successful, 60)
        until(lambda: not list_unacknowledged(shop))
        assert shop.calls("long") == 1


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_acknowledgement_that_redis_missed_is_sent_again(redis_url, database, tmp_path, pool):
    def drop_acknowledgements(link, data):
        if b"\r\nHDEL\r\n" in data and not worker.has_logged("Connection to broker lost"):
            raise ConnectionResetError

    with closing(SilentProxy(redis_url)) as proxy, Shop(redis_url, database, tmp_path) as shop:
        shop.environment["BROKER_URL"] = proxy.url
        worker = shop.start(pool)
        proxy.on_request = drop_acknowledgements
        shop.send("first", "query")
        worker.wait_for_log("Connection to broker lost")
        until(shop.send("next").successful, 60)
        until(lambda: not list_unacknowledged(shop))
        assert shop.calls("first") == 1


@pytest.mark.parametrize("steps", [["query"], ["query", "hold_gil"]], ids="+".join)
def test_gevent_task_has_its_row_and_no_message_when_it_starts_on_a_busy_hub(redis_url, database, tmp_path, steps):
    with Shop(redis_url, database, tmp_path) as shop:
        # A busy machine must not pass for a slow PostgreSQL. The tasks still block the hub for far longer than this.
        shop.environment["GREEN_WAIT"] = "1"
        results = [shop.send(f"task-{number}", *steps) for number in range(16)]
        shop.start("gevent", concurrency=8)

        def have_ended():
            started = set(shop.events())
            assert not started & list_unacknowledged(shop)
            return all(result.successful() for result in results)

        until(have_ended, 120)
        assert all(["has_row", "True"] in events for events in shop.events().values())


@pytest.mark.slow
def test_gevent_task_starts_without_its_row_if_postgresql_is_slow(redis_url, database, proxy, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        is_held, may_pass = hold_row_of_long(shop, proxy)
        shop.start("gevent", harness_run_lease=300)
        shop.send("long", "wait")
        assert is_held.wait(60)
        until(lambda: shop.calls("long"), 60)
        assert (shop.running(), list_unacknowledged(shop)) == (set(), set())
        may_pass.set()
        until(lambda: shop.running() == {"long"})


@pytest.mark.slow
def test_wait_for_the_row_does_not_use_up_a_time_limit_on_gevent(redis_url, database, proxy, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        is_held, may_pass = hold_row_of_long(shop, proxy)
        shop.environment["GREEN_WAIT"] = "120"
        shop.start("gevent", harness_run_lease=300)
        result = shop.send("long", time_limit=2)
        assert is_held.wait(60)
        until(shop.send("outlasts-that-limit", "wait", task="untracked", time_limit=3).failed, 60)
        may_pass.set()
        until(result.ready, 60)
        assert result.successful()


@pytest.mark.slow
def test_reconnect_does_not_repeat_a_gevent_task_that_waits_for_its_row(redis_url, database, proxy, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop, Redis.from_url(redis_url) as broker:
        is_held, may_pass = hold_row_of_long(shop, proxy)
        shop.environment["GREEN_WAIT"] = "3"
        worker = shop.start("gevent", harness_run_lease=300)
        shop.send("long")
        assert is_held.wait(60)
        drop_connections(broker)
        worker.wait_for_log("Connection to broker lost")
        may_pass.set()
        until(shop.send("next").successful, 60)
        until(lambda: shop.calls("long") and not list_unacknowledged(shop))
        assert shop.calls("long") == 1


@pytest.mark.slow
def test_threads_stop_starting_tasks_while_the_event_loop_cannot_acknowledge(redis_url, database, tmp_path):
    def hold_acknowledgements(link, data):
        if b"\r\nHDEL\r\n" in data:
            link.shut()

    with closing(SilentProxy(redis_url)) as proxy, Shop(redis_url, database, tmp_path) as shop:
        shop.environment["BROKER_URL"] = proxy.url
        worker = shop.start("threads", concurrency=1, worker_prefetch_multiplier=20)
        shop.send("long", "wait")
        results = [shop.send(f"short-{number}") for number in range(15)]
        worker.wait_for_log("[short-14] received")
        until(lambda: "long" not in list_unacknowledged(shop))
        proxy.on_request = hold_acknowledgements
        shop.release("long")

        def is_waiting():
            os.kill(worker.process.pid, signal.SIGUSR1)  # prints the stacks
            return worker.has_logged("in wait_until_sent")

        until(is_waiting, 60)
        assert len(shop.events().keys() & list_unacknowledged(shop)) <= 2
        proxy.on_request = lambda link, data: None
        proxy.resume()
        until(lambda: all(result.successful() for result in results), 60)


def test_duplicate_that_celery_skips_logs_no_error(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop, Redis.from_url(redis_url) as broker:
        shop.client.backend.mark_as_done("done", 0)
        shop.send("done", task="late")
        message = json.loads(broker.rpop("jobs"))
        message["properties"]["delivery_info"]["redelivered"] = True
        broker.lpush("jobs", json.dumps(message))
        worker = shop.start(concurrency=1, task_acks_late=True, worker_deduplicate_successful_tasks=True)
        until(shop.send("next").successful, 60)
        until(lambda: not list_unacknowledged(shop))
        assert shop.calls("done") == 0
        assert not worker.has_logged("TypeError")


def test_task_that_is_usually_short_gets_its_row_when_it_is_not(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        shop.start()
        results = [shop.send(f"short-{number}") for number in range(60)]
        until(lambda: all(result.successful() for result in results), 60)
        shop.send("long", "wait")
        until(lambda: shop.running() == {"long"} and not list_unacknowledged(shop))


@pytest.mark.slow
def test_warm_shutdown_sends_the_acknowledgements_that_wait(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        for number in range(200):
            shop.send(f"task-{number}", "raise" if number % 2 else "write")
        for stop_at in (20, 80, 140):
            worker = shop.start()
            until(lambda stop_at=stop_at: len(shop.events()) >= stop_at, 60)
            worker.terminate()
            until(lambda worker=worker: not worker.alive, 60)
        shop.start()
        until(lambda: len(shop.state.letters()) == 100 and len(shop.events()) == 200 and not shop.running(), 120)
        assert {sum(event[0] == "call" for event in events) for events in shop.events().values()} == {1}


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_warm_shutdown_in_a_backlog_leaves_no_copy_without_a_broker(database, tmp_path, pool):
    with Shop("harness://", database, tmp_path) as shop:
        for number in range(300):
            shop.send(f"task-{number}")
        for _ in range(4):
            done = len(shop.events())
            worker = shop.start(pool, concurrency=4)
            until(lambda done=done: len(shop.events()) >= min(done + 10, 300), 60)
            worker.terminate()
            until(lambda worker=worker: not worker.alive, 60)
            assert shop.running() == set()
        shop.start(pool)
        until(lambda: len(shop.events()) == 300 and not shop.running(), 120)
        assert {sum(event[0] == "call" for event in events) for events in shop.events().values()} == {1}
        assert shop.state.letters() == []


def test_copy_and_acknowledgement_commit_together_without_a_broker(database, tmp_path):
    with Shop("harness://", database, tmp_path) as shop:
        shop.state.sql("""
            CREATE FUNCTION note_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO ledger (task, note) VALUES (TG_TABLE_NAME, pg_current_xact_id());
                RETURN NULL;
            END $$;
            CREATE TRIGGER note_ack AFTER DELETE ON core.inbox FOR EACH ROW EXECUTE FUNCTION note_write();
            CREATE TRIGGER note_copy AFTER INSERT ON core.tracked_runs FOR EACH ROW EXECUTE FUNCTION note_write()
        """)
        worker = shop.start(concurrency=1, harness_track_timeout=600)
        for task_id in ("first", "second", "third"):
            shop.send(task_id, "wait", acting_user="ada")
        until(lambda: shop.calls("first"), 60)
        assert shop.running() == {"first"}  # the others hold no slot
        # Not the copy's xmin, which changes when the worker renews its lease.
        writes = shop.state.sql("SELECT task, note FROM ledger ORDER BY task")
        assert [write.task for write in writes] == ["inbox", "tracked_runs"]
        assert writes[0].note == writes[1].note
        worker.kill()
        shop.state.sql("UPDATE core.tracked_runs SET leased_until = now()")
        shop.start(harness_track_timeout=2)
        dead_letter = shop.dead_letter("first")
        assert (dead_letter.error_type, dead_letter.payload["args"]) == ("WorkerVanished", ["wait"])
        assert b"acting_user" in bytes(dead_letter.properties)
        assert b"harness_route" not in bytes(dead_letter.properties)


@pytest.mark.parametrize("obstacle", ["LOCK core.tracked_runs", "ALTER TABLE core.tracked_runs RENAME TO gone; COMMIT"])
def test_tasks_start_without_a_copy_if_it_cannot_be_stored(database, tmp_path, obstacle):
    with Shop("harness://", database, tmp_path) as shop:
        shop.start()
        until(shop.send("before").successful, 60)
        until(lambda: not shop.running())
        with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
            blocker.execute(text(obstacle))
            results = [shop.send(f"task-{number}", "raise" if number == 7 else "write") for number in range(20)]
            until(lambda: all(result.ready() for result in results), 60)
        shop.state.sql("ALTER TABLE IF EXISTS core.gone RENAME TO tracked_runs")
        assert shop.dead_letter("task-7").error_type == "ValueError"
        until(lambda: not shop.running())
        assert len(shop.state.letters()) == 1


CLOSE_AFTER_SPAWN = """
from gevent import monkey, spawn

monkey.patch_all()
from unittest.mock import Mock, patch
from harness.features.tracking.acks import GreenAcknowledgements, Removal
from harness.features.tracking.journal import Journal

with patch("harness.features.tracking.journal.Writer"):
    journal = Journal(Mock())
journal._run = journal.wait = lambda: None
journal.start()
acks = GreenAcknowledgements(journal)


def accept():
    journal.start()
    acks.add(Mock(), Removal(send=lambda: print("acknowledged"), schedule=Mock()))


spawn(accept)
acks.close()
print("restored")
"""


@pytest.mark.process
def test_reconnect_acknowledges_a_gevent_task_whose_greenlet_has_not_run_yet():
    done = subprocess.run([sys.executable, "-c", CLOSE_AFTER_SPAWN], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["acknowledged", "restored"], done.stderr

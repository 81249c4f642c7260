"""PostgreSQL has a run before the broker forgets its message, and the event loop never waits for that."""

import re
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


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_worker_keeps_running_tasks_while_an_acknowledgement_waits(redis_url, database, proxy, tmp_path, pool):
    is_held, may_pass = threading.Event(), threading.Event()

    def hold_copy(link, data):
        if b"INSERT INTO core.tracked_runs" in data and b"'long'" in data:
            is_held.set()
            may_pass.wait(120)

    with Shop(redis_url, database, tmp_path) as shop:
        shop.environment |= {"HARNESS_DATABASE_URL": proxy.url, "WRITE_TIMEOUT": "120"}
        proxy.on_request = hold_copy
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
        own = broker.client_info()
        with closing(psycopg2.connect(database)) as blocker:
            blocker.cursor().execute("LOCK core.tracked_runs")
            shop.send("long", "wait")
            until(lambda: shop.calls("long"), 60)
            for client in broker.client_list():
                if int(client["db"]) == own["db"] and int(client["id"]) != own["id"]:
                    broker.client_kill_filter(_id=client["id"])
            worker.wait_for_log("Connection to broker lost")
        shop.release("long")
        until(shop.send("next").successful, 60)
        until(lambda: not list_unacknowledged(shop))
        assert shop.calls("long") == 1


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
            CREATE FUNCTION note_ack() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO ledger (job_id, note) VALUES (OLD.job_id, pg_current_xact_id()::xid);
                RETURN OLD;
            END $$;
            CREATE TRIGGER note_ack BEFORE DELETE ON core.inbox FOR EACH ROW EXECUTE FUNCTION note_ack()
        """)
        worker = shop.start(concurrency=1, harness_track_timeout=600)
        for task_id in ("first", "second", "third"):
            shop.send(task_id, "wait", acting_user="ada")
        until(lambda: shop.calls("first"), 60)
        assert shop.running() == {"first"}  # the others hold no slot
        transactions = "SELECT xmin::text FROM core.tracked_runs UNION SELECT note FROM ledger"
        assert len(shop.state.sql(transactions)) == 1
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

"""A maintenance task that beat has sent gives up in an outage, but a healthy run may take any time."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg2
import pytest
from celery import Celery
from sqlalchemy import create_engine, event

from harness import Harness
from harness.db.urls import with_driver
from harness.maintenance import outages
from harness.ops.periodic import tasks
from harness.outcomes.totals import BEAT_ENTRY
from harness.transaction.sqlalchemy.idle_pool import EngineConnections
from tests.features.tracking.shop import Shop
from tests.rigs.servers import run_sql
from tests.rigs.silent_proxy import SilentProxy
from tests.rigs.workers import until

TASKS = ("harness.alert", "harness.seal", "harness.replay", "harness.prune")


@pytest.fixture
def proxy(database):
    with closing(SilentProxy(database)) as made:
        yield made


@pytest.fixture
def harness(proxy, monkeypatch):
    monkeypatch.setattr(outages, "PAUSE_FACTOR", 0)
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(Harness(app, database_url=proxy.url, sentry=False)) as made:
        yield made


def run_scheduled(harness, task):
    return harness.app.tasks[task].apply(headers={BEAT_ENTRY: task}, throw=True).result


@pytest.mark.parametrize("task", TASKS)
def test_run_gives_up_while_the_server_is_silent(harness, proxy, caplog, task):
    assert run_scheduled(harness, task)
    proxy.accepting.clear()
    proxy.shut_open_links()
    assert run_scheduled(harness, task) == {}
    assert f"{task} gave up" in caplog.text
    proxy.resume()
    assert run_scheduled(harness, task)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["empty", "pinged"])
def test_run_on_the_applications_engine_gives_up_too(proxy, caplog, pool):
    """That engine has no timeouts of its own, for a new connection or for a ping."""
    engine = create_engine(with_driver(proxy.url), pool_pre_ping=True)
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(Harness(app, sessions=engine, sentry=False)) as harness, ExitStack() as stack:
        stack.callback(engine.dispose)
        harness.database.app_connections = EngineConnections(harness.database, harness.adapters.sessions)
        harness.database.app_connections.enable()
        assert run_scheduled(harness, "harness.seal")
        assert engine.pool.checkedin() == 1
        if pool == "empty":
            engine.dispose()
        proxy.accepting.clear()
        proxy.shut_open_links()
        with ThreadPoolExecutor(initializer=harness.database.app_connections.enable) as thread, ExitStack() as inner:
            inner.callback(proxy.resume)
            assert thread.submit(run_scheduled, harness, "harness.seal").result(60) == {}
        assert "harness.seal gave up" in caplog.text


@pytest.mark.slow
def test_run_waits_for_only_one_connection_to_a_silent_server(proxy):
    engine = create_engine(with_driver(proxy.url))
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(Harness(app, sessions=engine, sentry=False)) as harness, ExitStack() as stack:
        stack.callback(engine.dispose)
        stack.callback(proxy.resume)
        harness.database.app_connections = EngineConnections(harness.database, harness.adapters.sessions)
        harness.database.app_connections.enable()
        run_scheduled(harness, "harness.seal")
        connects = []
        event.listen(engine, "do_connect", lambda *_: connects.append(True))  # the harness's engine calls it too
        engine.dispose()
        harness.database.dispose()
        proxy.accepting.clear()
        run_scheduled(harness, "harness.seal")
        assert len(connects) == 1


def test_run_gives_up_while_the_server_refuses(harness, proxy):
    proxy.aim("postgresql://127.0.0.1:1/")
    assert [run_scheduled(harness, task) for task in TASKS] == [{}] * 4


@pytest.mark.parametrize("table", ["presence", "dead_letters"])
def test_run_gives_up_behind_a_lock_and_leaves_no_session_waiting(harness, database, table):
    with closing(psycopg2.connect(database)) as blocker, blocker.cursor() as cursor:
        cursor.execute(f"LOCK core.{table}")
        assert run_scheduled(harness, "harness.alert") == {}
        waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        assert run_sql(database, waiting) == []


def test_runs_after_a_long_wait_do_not_wait_again(harness, proxy, monkeypatch):
    monkeypatch.setattr(outages, "PAUSE_FACTOR", 1000)
    proxy.accepting.clear()
    assert run_scheduled(harness, "harness.alert") == {}
    monkeypatch.setattr(harness.database, "begin", lambda *_: pytest.fail("it has asked again"))
    assert run_scheduled(harness, "harness.seal") == {}


def test_run_is_skipped_while_the_last_one_holds_a_thread(harness, monkeypatch):
    has_begun, may_end = threading.Event(), threading.Event()

    def prune(_):
        if not has_begun.is_set():
            has_begun.set()
            may_end.wait(60)
        return {"fences": 1}

    monkeypatch.setattr(tasks, "run_prune", prune)
    with ThreadPoolExecutor() as threads:
        first = threads.submit(run_scheduled, harness, "harness.prune")
        assert has_begun.wait(60)
        overlapping, other = run_scheduled(harness, "harness.prune"), run_scheduled(harness, "harness.seal")
        may_end.set()
    assert (first.result(), overlapping, set(other)) == ({"fences": 1}, {}, {"sealed"})
    assert run_scheduled(harness, "harness.prune") == {"fences": 1}


def test_slow_statement_of_a_healthy_run_is_not_cut_short(harness, database):
    run_sql(
        database,
        f"""CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep({outages.ANSWER_TIMEOUT + 1}); RETURN NULL; END $$;
        CREATE TRIGGER dawdle AFTER DELETE ON core.presence EXECUTE FUNCTION dawdle()""",
    )
    began = time.monotonic()
    assert run_scheduled(harness, "harness.prune")["failed"] == 0
    assert time.monotonic() - began > outages.ANSWER_TIMEOUT


def test_work_of_a_running_watch_process_is_left_to_it(harness, database):
    run_sql(database, "INSERT INTO core.presence (service, role, name) VALUES ('shop', 'watch', 'w1')")
    assert [bool(run_scheduled(harness, task)) for task in TASKS] == [False, False, True, True]
    assert harness.app.tasks["harness.seal"].apply(throw=True).result == {"sealed": 0}


@pytest.mark.parametrize("pool", ["gevent"])
def test_tasks_run_while_pruning_waits_in_a_statement(pool, redis_url, database, tmp_path):
    run_sql(
        database,
        """CREATE TABLE go ();
        CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            WHILE NOT EXISTS (SELECT FROM go) LOOP PERFORM pg_sleep(0.1); END LOOP; RETURN NULL; END $$;
        CREATE TRIGGER hold AFTER DELETE ON core.bulk_acts EXECUTE FUNCTION hold()""",
    )
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
    with Shop(redis_url, database, tmp_path) as shop:
        worker = shop.start(pool)
        shop.client.send_task("harness.prune", headers={BEAT_ENTRY: "harness.prune"}, task_id="prune")
        until(lambda: run_sql(database, sleeping), 60, "pruning waits")
        until(shop.send("beside").successful, 60, "another task runs")
        run_sql(database, "INSERT INTO go DEFAULT VALUES")
        worker.wait_for_log("harness.prune[prune] succeeded")

"""The harness's own connections: how they are opened, reset and replaced."""

import threading
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta

import psycopg2
import pytest
from celery import Celery
from sqlalchemy import Connection, Engine, event, make_url, text
from sqlalchemy.exc import StatementError
from sqlalchemy.orm import Session

from harness import Harness
from harness.db.database import Database
from harness.db.dbapi import batching
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable, is_unavailable
from harness.db.pooling.shared_connection import autocommit_cursor
from harness.db.timeouts import sockets
from harness.delivery.types import Delivery, Timeouts
from harness.ops.metrics import health
from harness.outcomes.outcome import Completed, Deferred, Duplicate
from harness.relay.wake_up import WakeUp
from harness.store.leases.locks import take_lock
from harness.store.store import Store
from harness.transaction.proxy import ConnectionProxy
from tests.delivery.running import deliver, spec_for
from tests.rigs.dead_letters import arrival
from tests.rigs.servers import run_sql
from tests.rigs.workers import until


@pytest.fixture(params=["psycopg2", "psycopg"])
def connect(request):
    opened = []

    def connect(url):
        opened.append(Database(url.replace("postgresql://", f"postgresql+{request.param}://")))
        return opened[-1]

    yield connect
    for database in opened:
        database.dispose()


def run(db, job_id, sql, limits=None, **options):
    def call(args, kwargs, session, job):
        return session.scalar(text(sql))

    delivery = Delivery(arrival(job_id))
    return deliver(db, Store.of("core"), delivery, spec_for(delivery), (), {}, call, limits or Timeouts(), **options)


@pytest.mark.parametrize("ending", ["1", "1 / 0"])
def test_session_state_set_by_a_function_ends_with_the_job(connect, database, ending):
    run_sql(
        database,
        "CREATE FUNCTION leak() RETURNS int LANGUAGE plpgsql AS $$ BEGIN CREATE TEMP TABLE scratch (n int); "
        "PERFORM pg_advisory_lock(1); LISTEN news; PREPARE p AS SELECT 1; SET search_path = other; "
        f"SET app.region = 'leaked'; SET ROLE pg_monitor; RETURN {ending}; END $$",
    )
    db = connect(database)
    event.listen(db.engine, "connect", lambda raw, _: raw.cursor().execute("SET app.region = %s", ["eu"]))
    state = (
        "SELECT concat_ws(' ', current_setting('app.region'), pg_backend_pid(), current_user, to_regclass('scratch'), "
        "current_setting('search_path'), (SELECT count(*) FROM pg_listening_channels()), "
        "(SELECT count(*) FROM pg_prepared_statements), "
        "(SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))"
    )
    before = run(db, "before", state).result
    assert before.startswith("eu ")
    assert isinstance(run(db, "leaks", "SELECT leak()"), Completed if ending == "1" else Deferred)
    assert run(db, "after", state).result == before


def test_global_listener_fails_the_attempt_but_not_its_record(connect, database):
    def audit(session):
        with suppress(Exception):
            session.execute(text("SELECT 1 / 0"))

    event.listen(Session, "before_commit", audit)
    try:
        outcome = run(connect(database), "a", "SELECT 1")
    finally:
        event.remove(Session, "before_commit", audit)
    assert "DivisionByZero" in outcome.failure.message
    assert run_sql(database, "SELECT attempts FROM core.inbox") == [(1,)]


def test_idle_timeout_follows_the_time_limit_and_never_undercuts_the_server(connect, database):
    name, show = make_url(database).database, "SHOW idle_in_transaction_session_timeout"
    run_sql(database, f"ALTER DATABASE {name} SET idle_in_transaction_session_timeout = '50s'")
    db = connect(database)
    assert run(db, "limited", show, time_limit=20).result == "21s"
    assert run(db, "unlimited", show).result == "1d"
    assert run(db, "configured", show, Timeouts(idle_timeout=1)).result == "50s"


def test_connection_to_a_read_only_server_is_replaced(connect, database):
    db, connects = connect(database), []

    @event.listens_for(db.engine, "do_connect")
    def reach_reader_twice(dialect, record, args, parameters):
        connects.append(1)
        parameters["options"] = f"-c default_transaction_read_only={len(connects) <= 2}"

    with pytest.raises(Exception, match="read-only"), db.begin("test") as session:
        session.execute(text("DELETE FROM core.inbox"))
    assert (run(db, "a", "SELECT 1"), len(connects)) == (Completed(1, attempt=1), 3)


def test_unreplicated_commit_is_not_acknowledged(connect, own_database):
    def set_standby(name):
        run_sql(own_database, f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        run_sql(own_database, "SELECT pg_reload_conf()")

    def commit_was_cancelled():
        return run_sql(own_database, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")

    set_standby("absent")
    run_sql(own_database, "CHECKPOINT")  # the checkpointer publishes the setting
    db, outcomes = connect(f"{own_database}?options=-c%20synchronous_commit%3Don"), []
    thread = threading.Thread(target=lambda: outcomes.append(run(db, "a", "SELECT 1")))
    thread.start()
    try:
        for _ in range(3):  # the job's COMMIT, then those that find its fence
            until(commit_was_cancelled)
        assert outcomes == []
    finally:
        set_standby("")
        thread.join()
    assert outcomes == [Duplicate()]


def test_host_list_and_connect_timeout_apply_to_listen(connect, database):
    db = connect(database.replace("@", "@127.0.0.1:1,") + "?connect_timeout=30")
    with closing(db.open_unpooled()) as raw:
        assert "connect_timeout=30" in (getattr(raw, "dsn", None) or raw.info.dsn)
    with closing(WakeUp(db, "core", "billing")) as listener:
        assert listener.listen()
        run_sql(database, "SELECT pg_notify(%s, 'billing')", listener.channel)
        assert listener.wait(30)


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_do_connect_listener_applies_to_migrate_and_health(empty_database, driver):
    url = make_url(empty_database).set(drivername=f"postgresql+{driver}")
    wrong = url.set(username="expired").render_as_string(hide_password=False)
    with closing(Harness(Celery(broker="memory://", set_as_current=False), database_url=wrong)) as harness:
        event.listen(harness.database.engine, "do_connect", lambda *call: call[-1].update(user=url.username))
        harness.migrate()
        assert [part.well for part in health.check_health(harness)[:2]] == [True, True]


def test_job_blocked_by_another_transaction_consumes_no_attempt(connect, database):
    db, lock = connect(database), "SELECT pg_advisory_xact_lock(1)"
    with db.begin() as session:
        session.execute(text(lock))
        assert not run(db, "a", lock, time_limit=1).spends_attempt


def test_lock_option_restores_the_lock_timeout(connect, database):
    with connect(database).begin() as session:
        session.execute(text("SET LOCAL lock_timeout = '7s'"))
        assert take_lock(DirectSql.of(session), "a", 1)
        assert session.scalar(text("SHOW lock_timeout")) == "7s"


def test_commit_sent_as_sql_does_not_leave_the_connection_in_autocommit(connect, database):
    db = connect(database)
    with db.engine.connect() as connection:
        connection.execute(text("COMMIT"))
    with db.begin() as session:
        assert len({session.scalar(text("SELECT txid_current()")) for _ in range(2)}) == 1


@pytest.mark.parametrize("ending", ["commit", "rollback", "sql"])
@pytest.mark.parametrize(("target", "name"), [(Session, "after_begin"), (Engine, "after_cursor_execute")])
def test_class_listener_before_the_handler_cannot_separate_fence_and_writes(connect, database, target, name, ending):
    def end_transaction(*arguments):
        raw = next(each for each in arguments if isinstance(each, Connection)).connection
        fired.append(name)
        raw.cursor().execute("COMMIT") if ending == "sql" else getattr(raw, ending)()

    def call(args, kwargs, session, job):
        visible.extend(run_sql(database, fence))
        session.execute(text("INSERT INTO written DEFAULT VALUES"))

    run_sql(database, "CREATE TABLE written ()")
    fired, visible, fence = [], [], "SELECT xmin FROM core.processed_jobs WHERE state = 'done'"
    # The expiry is checked through the session, after the fence is taken.
    delivery = Delivery(arrival("a"), expires=datetime.now(UTC) + timedelta(days=1))
    event.listen(target, name, end_transaction, once=True)
    try:
        outcome = deliver(connect(database), Store.of("core"), delivery, spec_for(delivery), (), {}, call, Timeouts())
    finally:
        event.remove(target, name, end_transaction)
    assert (fired, visible) == ([name], [])
    assert run_sql(database, fence) == run_sql(database, "SELECT xmin FROM written")
    if target is Session:  # it runs before the fence
        assert isinstance(outcome, Completed)
    else:
        assert "listener" in outcome.failure.message


def test_job_runs_once_on_a_connection_that_a_listener_opens(connect, database):
    run_sql(database, "CREATE TABLE written (n int)")
    db, insert = connect(database), "INSERT INTO written VALUES (1) RETURNING n"
    event.listen(db.engine, "do_connect", lambda dialect, *_: dialect.loaded_dbapi.connect(database))
    assert [run(db, "a", insert) for _ in range(2)] == [Completed(1, attempt=1), Duplicate()]
    assert isinstance(run(db, "fails", f"{insert}; SELECT 1 / 0"), Deferred)
    assert "may not commit" in run(db, "commits", f"{insert}; END").failure.message
    assert run_sql(database, "SELECT n FROM written") == [(1,)]
    assert run_sql(database, "SELECT job_id, attempts FROM core.inbox") == [("fails", 1)]


def test_autocommit_cursor_leaves_a_read_only_server(connect, database):
    db, settings = connect(database), iter(["on", "off"])

    @event.listens_for(db.engine, "do_connect")
    def reach_reader_once(dialect, record, args, parameters):
        parameters["options"] = f"-c default_transaction_read_only={next(settings)}"

    with pytest.raises(Exception, match="read-only"), autocommit_cursor(db) as cursor:
        cursor.execute("DELETE FROM core.inbox")
    with autocommit_cursor(db) as cursor:
        cursor.execute("SHOW transaction_read_only")
        assert cursor.fetchone() == ("off",)


def test_exhausted_pool_counts_as_an_outage(database):
    def exhaust():
        for _ in range(10):
            stack.enter_context(db.begin())

    db = Database(database, connect_timeout=0)
    with ExitStack() as stack:
        stack.callback(db.dispose)
        with pytest.raises(DatabaseUnavailable, match="QueuePool limit"):
            exhaust()


def test_error_of_another_service_is_not_a_database_outage():
    assert not is_unavailable(ConnectionRefusedError())


def test_invalidated_proxy_does_not_reconnect(connect, database):
    engine = connect(database).engine
    with engine.connect() as owner, ConnectionProxy(owner.connection.dbapi_connection).connect(engine) as proxy:
        proxy.invalidate()
        with pytest.raises((ConnectionError, StatementError), match="connection is closed"):
            proxy.execute(text("SELECT 1"))


def test_set_session_works_only_outside_a_batched_transaction(database):
    with closing(psycopg2.connect(database, connection_factory=batching.BatchingConnection)) as raw:
        batching.run(raw, "SELECT 1")
        with pytest.raises(psycopg2.ProgrammingError, match="inside a transaction"):
            raw.set_session(readonly=True)
        raw.rollback()
        raw.set_session(readonly=True)
        assert batching.run(raw, "SHOW transaction_read_only") == [("on",)]


def test_no_sockets_are_found_where_descriptors_cannot_be_listed(monkeypatch, tmp_path):
    monkeypatch.setattr(sockets, "_OPEN", str(tmp_path / "missing"))
    assert sockets.open_connections() == {}

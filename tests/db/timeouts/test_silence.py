"""A connection that has gone silent is replaced, and one whose statement is only slow is left alone."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import urlsplit

import psycopg2
import pytest
from celery import Celery
from sqlalchemy import event, text
from sqlalchemy.orm import Session

from harness import Harness
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.db.timeouts.orphans import OwnTransaction
from harness.db.timeouts.silence import DETECTOR
from harness.delivery.outage import hold_during_outage
from harness.relay.wake_up import WakeUp
from tests.rigs.pooler import pooled
from tests.rigs.servers import run_sql
from tests.rigs.silent_proxy import SilentProxy
from tests.rigs.workers import until

each_driver = pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")


@pytest.fixture
def connect():
    """Return a function that provides a proxy for a URL, and a `Database` behind it."""
    opened = []

    def connect(url, driver="psycopg2", **options):
        proxy = SilentProxy(url)
        database = Database(f"postgresql+{driver}://{proxy.url.partition('://')[2]}", **options)
        database.patience = 0.5
        opened.append((proxy, database))
        return proxy, database

    yield connect
    for proxy, database in opened:
        database.dispose()
        proxy.close()


def lock_and_commit(database, before_commit):
    with database.begin("test") as session:
        session.execute(text("SELECT pg_advisory_xact_lock(1)"))
        before_commit()


def assume_unprivileged_role(engine):
    @event.listens_for(engine, "connect")
    def set_role(raw, _):
        raw.cursor().execute("SET ROLE pg_read_all_settings")
        raw.commit()


def run(database, sql):
    with database.begin("test") as session:
        return session.scalar(text(sql))


@each_driver
def test_silent_transaction_fails_and_loses_its_locks(connect, database, driver):
    proxy, db = connect(database, driver)
    with pytest.raises(DatabaseUnavailable):
        lock_and_commit(db, proxy.shut_open_links)
    until(lambda: run(db, "SELECT pg_try_advisory_xact_lock(1)"))


def test_one_silent_connection_replaces_the_idle_ones_too(connect, database):
    proxy, db = connect(database, pool_size=2)
    with db.begin("test"), db.begin("test"):
        assert len(proxy.links) == 2
    proxy.shut_open_links()
    with pytest.raises(DatabaseUnavailable):
        run(db, "SELECT 1")
    assert run(db, "SELECT 1") == 1


def test_transaction_gives_up_if_new_connections_get_no_answer_and_ends_once_they_do(connect, database):
    proxy, db = connect(database)
    with pytest.raises(DatabaseUnavailable):
        lock_and_commit(db, lambda: (proxy.accepting.clear(), proxy.shut_open_links()))
    proxy.accepting.set()
    until(lambda: run_sql(database, "SELECT pg_try_advisory_xact_lock(1)") == [(True,)], 60)


@each_driver
def test_slow_statement_keeps_its_connection(connect, database, driver):
    _, db = connect(database, driver)
    assert run(db, "SELECT 1 FROM pg_sleep(3)") == 1


def test_slow_and_silent_statements_are_told_apart_under_an_assumed_role(connect, database):
    """pg_stat_activity hides the login role's sessions from a role that it has assumed."""
    proxy, db = connect(database, configure=assume_unprivileged_role)
    assert run(db, "SELECT current_user FROM pg_sleep(3)") == "pg_read_all_settings"
    with pytest.raises(DatabaseUnavailable):
        lock_and_commit(db, proxy.shut_open_links)
    until(lambda: run(db, "SELECT pg_try_advisory_xact_lock(1)"))


@on_linux
@pytest.mark.pgbouncer
def test_slow_pipeline_keeps_its_connection_behind_a_pooler(connect, servers, database):
    """The server sends nothing until the last statement has ended, and each one has a start time of its own."""
    pooler = servers.own_pgbouncer(database, size=2)
    _, db = connect(pooler.url, "psycopg")
    with db.begin("test") as session:
        session.execute(text("SELECT pg_sleep(:seconds)"), [{"seconds": 0.2}] * 30)
        assert session.scalar(text("SELECT 1")) == 1
    servers.discard(pooler)


@on_linux
@pytest.mark.pgbouncer
def test_slow_and_silent_statements_are_told_apart_behind_a_pooler(connect, servers, database):
    pooler = servers.own_pgbouncer(database, size=2)
    proxy, db = connect(pooler.url)
    assert run(db, "SELECT 1 FROM pg_sleep(5)") == 1
    proxy.shut_open_links()
    with pytest.raises(DatabaseUnavailable):
        run(db, "SELECT 1")
    servers.discard(pooler)


@on_linux
@pytest.mark.pgbouncer
def test_job_keeps_its_place_in_the_queue_of_one_of_two_poolers(connect, servers, database):
    full, free = (servers.own_pgbouncer(database, size=1) for _ in range(2))
    proxy, db = connect(full.url)
    run(db, "SELECT 1")
    proxy._target = ("127.0.0.1", urlsplit(free.url).port)
    with ThreadPoolExecutor(1) as job, closing(psycopg2.connect(full.url)) as other:
        other.cursor().execute("SELECT 1")
        answer = job.submit(hold_during_outage, lambda: run(db, "SELECT 1"), lambda: 0.0)
        probes = []
        proxy.on_request = lambda link, data: b"pg_backend_pid()" in data and probes.append(link)
        until(lambda: answer.done() or len(set(probes)) >= 3, 60)
        other.commit()
        assert answer.result() == 1
    servers.discard(full)
    servers.discard(free)


@on_linux
@pytest.mark.pgbouncer
def test_jobs_transaction_is_judged_and_ended_by_its_id_behind_a_pooler(connect, servers, database):
    pooler = servers.own_pgbouncer(database, size=2)
    proxy, db = connect(pooler.url)
    with closing(db.engine.raw_connection()) as pooled_connection:
        raw = pooled_connection.dbapi_connection
        cursor = raw.cursor()
        cursor.execute("SELECT pg_current_xact_id()::text, pg_advisory_xact_lock(1)")
        identity = OwnTransaction(cursor.fetchone()[0], time.monotonic())
        DETECTOR.watch(raw, db, SimpleNamespace(can_only_be_waiting=lambda: True, get_identity=lambda: identity))
        cursor.execute("SELECT pg_sleep(2)")
        proxy.shut_open_links()
        with pytest.raises(psycopg2.OperationalError):
            cursor.execute("SELECT 1")
        pooled_connection.invalidate()
    until(lambda: run_sql(database, "SELECT pg_try_advisory_xact_lock(1)") == [(True,)], 60)
    servers.discard(pooler)


def test_other_clients_transaction_survives_behind_a_pooler_with_real_process_ids(connect, database):
    with pooled(database) as pooler:
        proxy, db = connect(pooler.url)
        run(db, "SELECT 1")
        with closing(psycopg2.connect(pooler.url)) as other:
            other.cursor().execute("SELECT 1")  # in the session whose ID `db` was given
            spare = pooler.free.get()
            proxy.shut_open_links()
            with pytest.raises(DatabaseUnavailable):
                run(db, "SELECT 1")
            until(lambda: len(proxy.links) == 1)  # the detector has finished
            pooler.free.put(spare)
            other.cursor().execute("SELECT 1")
        db.dispose()
        proxy.resume()
        until(lambda: not proxy.links)


@pytest.mark.parametrize("start", ["\n", "/* report */ "])
def test_job_that_reads_a_copy_slowly_keeps_its_connection(database, start):
    class SlowFile:
        def write(self, data):
            time.sleep(1)

    with Celery(set_as_current=False) as app, closing(Harness(app, database_url=database, service="tests")) as harness:
        harness.database.patience = 0.5

        @harness.job(shared=False)
        def export(session: Session) -> int:
            cursor = session.connection().connection.cursor()
            cursor.copy_expert(f"{start}COPY (SELECT generate_series(1, 4)) TO STDOUT", SlowFile())
            return session.scalar(text("SELECT 1"))

        assert export.apply(throw=True).get() == 1


@each_driver
def test_listener_keeps_notifications_that_arrive_with_its_check_and_notices_silence(connect, database, driver):
    proxy, db = connect(database, driver)
    with closing(WakeUp(db, "core", "tests")) as listener:
        assert listener.listen()
        run_sql(database, f'NOTIFY "{listener.channel}"')
        listener.check_at = 0.0
        assert listener.listen()
        assert until(listener.read) == {listener.channel}
        proxy.shut_open_links()
        until(lambda: not listener.listen())

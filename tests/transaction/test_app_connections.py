"""The harness's own transactions run on the application's idle connection, and leave no trace on it."""

import json
import os
import socket
import subprocess
import sys
from decimal import Decimal
from functools import partial
from types import SimpleNamespace
from uuid import uuid4

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import NullPool, create_engine, event, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.db.errors import DatabaseUnavailable
from harness.transaction.adapters import Adapters
from harness.transaction.sqlalchemy.idle_pool import EngineConnections
from tests.rigs.workers import ROOT

PID = text("SELECT pg_backend_pid()")
STATE = """SELECT current_user::text, current_setting('transaction_isolation'), current_setting('statement_timeout'),
    current_setting('synchronous_commit')"""


@pytest.fixture(params=["psycopg2", "psycopg"])
def connect(request, database, state):
    """Return a function that creates an application's engine, and a `Database` that reuses its connections."""

    def create(**options):
        engine = create_engine(make_url(database).set(drivername=f"postgresql+{request.param}"), **options)
        adapters = Adapters(sessions=engine)
        own = adapters.create_database()
        request.addfinalizer(engine.dispose)
        request.addfinalizer(own.dispose)
        own.app_connections = EngineConnections(own, adapters.sessions)
        own.app_connections.enable()
        own.engine.connect().close()  # as a worker's main process does
        return engine, own

    return create


def get_pid(own, name="verdict"):
    with own.begin(name) as session:
        return session.scalar(PID)


def run(engine, sql):
    with engine.begin() as connection:
        result = connection.execute(text(sql))
        return result.one() if result.returns_rows else None


@pytest.mark.parametrize("options", [{}, {"isolation_level": "AUTOCOMMIT"}, {"isolation_level": "SERIALIZABLE"}])
def test_reused_transaction_commits_and_rolls_back(connect, state, options):
    engine, own = connect(**options)
    before = run(engine, STATE)
    insert = "INSERT INTO ledger (job_id, note) VALUES (%(id)s, pg_backend_pid()) RETURNING 1"
    with own.begin("verdict") as session:
        DirectSql.of(session).first_row(insert, {"id": "kept"})

    def fail():
        with own.begin("verdict") as session:
            DirectSql.of(session).first_row(insert, {"id": "undone"})
            session.execute(text("SELECT 1 / 0"))

    with pytest.raises(DBAPIError):
        fail()
    own.execute_autocommit(insert, {"id": "alone"})

    pid = str(run(engine, PID.text)[0])
    assert state.sql("SELECT job_id, note FROM ledger ORDER BY id") == [("kept", pid), ("alone", pid)]
    assert run(engine, STATE) == before


def test_session_state_of_a_task_neither_applies_nor_is_lost(connect, state, request):
    engine, own = connect(json_deserializer=partial(json.loads, parse_float=Decimal))
    role = f"tenant_{uuid4().hex}"
    state.sql(f"CREATE ROLE {role}")
    request.addfinalizer(lambda: state.sql(f"DROP ROLE {role}"))
    expected = run(engine, STATE)
    run(engine, f"SET ROLE {role}; SET statement_timeout = '77s'; SET synchronous_commit = local")
    run(engine, "SET default_transaction_isolation = 'repeatable read'")

    with own.begin("verdict") as session:
        assert session.execute(text(STATE)).one() == expected
        assert type(session.scalar(text("SELECT CAST('0.5' AS jsonb)"))) is float
        pid = session.scalar(PID)

    assert run(engine, STATE) == (role, "repeatable read", "77s", "local")
    assert run(engine, PID.text) == (pid,)


def test_connection_that_is_in_use_is_left_alone(connect):
    engine, own = connect()
    with engine.connect() as connection:
        assert connection.scalar(PID) != get_pid(own)
    assert engine.pool.checkedin() == 1


def test_forked_process_does_not_reuse(connect, monkeypatch):
    engine, own = connect()
    (pid,) = run(engine, PID.text)
    # Patching `os` itself would make every database in the test process abandon its connections.
    monkeypatch.setattr("harness.transaction.app_connections.os", SimpleNamespace(getpid=lambda: -1))
    assert get_pid(own) != pid


def test_connection_to_another_database_is_not_reused(connect):
    engine, own = connect()
    event.listen(engine, "do_connect", lambda *call: call[-1].update(dbname="postgres"))
    with own.begin("verdict") as session:
        assert session.scalar(text("SELECT current_database()")) == own.url.database


def test_tasks_lock_timeout_neither_applies_nor_is_lost(connect):
    engine, own = connect()
    run(engine, "SET lock_timeout = '100ms'")
    with own.begin("verdict") as session:
        assert DirectSql.of(session).get_timeouts().lock == session.scalar(text("SHOW lock_timeout")) == "0"
    with Session(engine) as session:
        assert DirectSql.of(session).get_timeouts().lock == "100ms"


def test_dead_server_is_detected_only_while_the_connection_is_reused(connect):
    def read_option(raw):
        with socket.socket(fileno=os.dup(raw.fileno())) as duplicate:
            return duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL)

    engine, own = connect(connect_args={"keepalives_interval": 77})
    with own.app_connections.reuse(autocommit=True) as reused:
        assert read_option(reused.raw) == 5
    with engine.connect() as connection:
        assert read_option(connection.connection.dbapi_connection) == 77


def test_soft_time_limit_during_checkout_reaches_the_handler(connect):
    def interrupt(*_):
        raise SoftTimeLimitExceeded

    engine, own = connect()
    event.listen(engine, "do_connect", interrupt)
    with pytest.raises(SoftTimeLimitExceeded):
        get_pid(own)


@pytest.mark.parametrize("is_busy", [False, True])
def test_interrupted_transaction_leaves_the_session_usable(connect, is_busy):
    def interrupt():
        with own.app_connections.reuse(autocommit=False) as reused:
            reused.run("BEGIN")
            if is_busy and hasattr(reused.raw, "pgconn"):
                reused.raw.pgconn.send_query(b"SELECT pg_sleep(1)")
            raise SoftTimeLimitExceeded

    engine, own = connect()
    before = run(engine, PID.text)
    with pytest.raises(SoftTimeLimitExceeded):
        interrupt()
    assert run(engine, PID.text) == before


def test_users_transaction_stays_on_the_harnesss_engine(connect):
    _, own = connect()
    assert get_pid(own, name="") != get_pid(own)


def test_engine_without_a_pool_does_not_connect_for_each_transaction(connect):
    _, own = connect(poolclass=NullPool)
    assert get_pid(own) == get_pid(own)


def test_failing_checkout_listener_does_not_prevent_a_transaction(connect):
    engine, own = connect()
    event.listen(engine, "checkout", lambda *_: {}["tenant"])
    assert get_pid(own) == get_pid(own, name="")


def test_broken_connection_is_an_outage_and_is_replaced(connect, state):
    engine, own = connect()
    state.sql("SELECT pg_terminate_backend(:pid, 30000)", pid=get_pid(own))
    with pytest.raises(DatabaseUnavailable):
        get_pid(own)
    assert (get_pid(own),) == run(engine, PID.text)


def test_read_only_connection_is_given_up(connect, state):
    engine, own = connect()
    run(engine, "SET default_transaction_read_only = on")

    def write():
        with own.begin("verdict") as session:
            session.execute(text("INSERT INTO ledger (job_id) VALUES ('job')"))

    with pytest.raises(DatabaseUnavailable):
        write()
    write()
    assert state.effects("job") == 1


DJANGO = """
import time
from sqlalchemy import text
from tests.rigs.apps.adapters import configure_adapter
configure_adapter()
from django.db import connection, transaction
from harness.transaction.django import idle_connection
from harness.transaction.adapters import Adapters

own = Adapters(django_alias="default").create_database()
own.app_connections = idle_connection.DjangoConnections(own, "default")
own.app_connections.enable()
own.engine.connect().close()

def ask_django():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]

def ask_harness(then=lambda: None):
    with own.begin("verdict") as session:
        then()
        assert session.scalar(text("SELECT CAST('[]' AS jsonb)")) == []
        return session.scalar(text("SELECT pg_backend_pid()"))

idle_connection.LINGER = 3600
first = ask_harness()
assert connection.connection is None, "a handler finds the connection closed, as on plain Celery"
assert ask_harness() == ask_django() == ask_harness() == first, "one connect serves the claim, handler and outcome"
with transaction.atomic():
    assert ask_harness() != first, "the application's transaction is left alone"
in_hook = []
assert ask_harness(lambda: in_hook.append(ask_django())) == ask_django() == first != in_hook[0]

connection.close()
idle_connection.LINGER = 0
spare = ask_harness()
while connection.get_new_connection._idle:
    time.sleep(0.01)
assert ask_django() != spare, "an old spare is closed"
"""


@pytest.mark.slow
@pytest.mark.process
def test_django_lends_its_connection_without_opening_it_for_the_handler(database):
    env = os.environ | {"TEST_ADAPTER": "django", "HARNESS_DATABASE_URL": database}
    done = subprocess.run([sys.executable, "-c", DJANGO], env=env, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr

"""Each form of `sessions=` leads to the application's engine, or to an error that names the fix."""

import asyncio
import ssl
from contextlib import closing, suppress
from uuid import uuid4

import psycopg2
import pytest
from celery import Celery
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, create_engine, event, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness
from harness.core.errors import ConfigError, TransactionRefused
from harness.db.errors import CommitRolledBack
from harness.transaction.adapters import Adapters
from tests.rigs.servers import run_sql

INSERT = text("INSERT INTO notes VALUES ('a')")


@pytest.fixture
def url(database):
    run_sql(database, "CREATE TABLE notes (note text)")
    return make_url(database).set(drivername="postgresql+psycopg2")


def adopt(**settings):
    return closing(Harness(Celery(broker="memory://", set_as_current=False), **settings))


def define(harness, function, **options):
    return harness.job(name=uuid4().hex, shared=False, **options)(function)


def write(session: Session, fails: bool = False):
    session.execute(INSERT)
    if fails:
        raise KeyError


def assert_writes_once(harness, database, function=write):
    job = define(harness, function)
    states = [job.apply([fails], task_id="same").state for fails in (True, False, False)]
    assert (states, run_sql(database, "SELECT note FROM notes")) == (["FAILURE", "SUCCESS", "SUCCESS"], [("a",)])


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: "postgresql:///shop", "must be a bound sessionmaker.*got str"),
        (lambda: create_engine("sqlite://"), r"must use PostgreSQL.*got sqlite\+pysqlite"),
        (sessionmaker, "must be bound to one engine, but it has 0"),
        (SQLAlchemy, r"Call db\.init_app\(\) first"),
    ],
)
def test_unusable_sessions_are_rejected(create, message):
    with pytest.raises(ConfigError, match=message):
        Adapters(sessions=create()).create_database()


def test_sessions_may_be_a_function_that_returns_a_session(database, url):
    engine = create_engine(url, poolclass=NullPool)
    with adopt(sessions=lambda: Session(engine)) as harness:
        assert_writes_once(harness, database)


def test_sessions_may_be_the_scoped_session_of_flask(database, url):
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=url, SQLALCHEMY_ENGINE_OPTIONS={"poolclass": NullPool})
    with adopt(sessions=SQLAlchemy(app).session) as harness:
        assert_writes_once(harness, database)


def test_eager_job_joins_the_connection_that_sessions_are_bound_to(database, url):
    with create_engine(url, poolclass=NullPool).connect() as connection:
        connection.execute(INSERT)
        with adopt(sessions=sessionmaker(connection)) as harness:
            job = define(harness, write)
            assert [job.apply([fails]).state for fails in (True, False)] == ["FAILURE", "SUCCESS"]
        assert connection.scalar(text("SELECT count(*) FROM notes")) == 2
    assert run_sql(database, "SELECT note FROM notes UNION ALL SELECT job_id FROM core.processed_jobs") == []


@pytest.mark.parametrize("hook", ["creator", "do_connect"])
def test_own_transactions_connect_through_the_engines_hook_and_confirm_commits(database, url, hook):
    def connect(*_):
        return psycopg2.connect(database)

    engine = create_engine(
        url.set(database="chosen-by-the-hook"), **({"creator": connect} if hook == "creator" else {})
    )
    if hook == "do_connect":
        event.listen(engine, hook, connect)
    with adopt(sessions=engine) as harness:
        with harness.database.begin() as session:
            session.execute(INSERT)
        with pytest.raises(CommitRolledBack), harness.database.begin() as session, suppress(Exception):
            session.execute(text("SELECT 1 / 0"))
    assert run_sql(database, "SELECT note FROM notes") == [("a",)]


@pytest.mark.parametrize(
    ("value", "sslmode"),
    [
        (False, "disable"),
        (True, "verify-full"),
        ("prefer", "prefer"),
        (ssl.CERT_NONE, "require"),
        (ssl.CERT_REQUIRED, "verify-full"),
    ],
)
def test_ssl_argument_of_asyncpg_becomes_sslmode(value, sslmode):
    def stop(dialect, record, args, parameters):
        raise InterruptedError(parameters["sslmode"])

    if isinstance(value, ssl.VerifyMode):
        mode, value = value, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        value.check_hostname, value.verify_mode = False, mode
    own = Adapters(sessions=create_async_engine("postgresql+asyncpg://", connect_args={"ssl": value})).create_database()
    event.listen(own.engine, "do_connect", stop)
    with pytest.raises(InterruptedError, match=f"^{sslmode}$"):
        own.engine.connect()


def test_async_job_writes_once_on_a_synchronous_engine(database, url):
    async def write_later(session: Session, fails: bool):
        await asyncio.sleep(0)
        write(session, fails)

    with adopt(database_url=database) as harness:
        assert_writes_once(harness, database, write_later)


def test_handler_cannot_prepare_a_two_phase_commit(database):
    def prepare(session: Session):
        session.prepare()

    with adopt(database_url=database) as harness, pytest.raises(TransactionRefused, match="two-phase commit"):
        define(harness, prepare).apply(throw=True)


def test_close_releases_the_connection_of_jobs_that_defer_commits(database):
    def get_driver(session: Session):
        drivers.append(session.connection().connection.dbapi_connection.raw)

    drivers = []
    with adopt(database_url=database) as harness:
        define(harness, get_driver, defer_commits=True).apply(throw=True)
        assert not drivers[0].closed
    assert drivers[0].closed

"""A write that the job's session sends to another database behind `once()` commits, or fails the job."""

import asyncio
from contextlib import ExitStack, closing, suppress
from uuid import uuid4

import pytest
from celery import Celery, current_task
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.session import Session as FlaskSession
from sqlalchemy import NullPool, create_engine, make_url, orm, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, sessionmaker

from harness import Harness, Job
from harness.core.errors import ConfigError, TransactionRefused
from harness.ops.checks.facts import Facts
from harness.ops.checks.run import CHECKS, run_check
from harness.transaction.adapters import Adapters
from tests.rigs.servers import run_sql
from tests.transaction.sqlalchemy.routing import route_to

SCHEMA = """
CREATE TABLE notes (id int PRIMARY KEY, code int UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION add_note() RETURNS void LANGUAGE sql AS 'INSERT INTO notes VALUES (1)'
"""
INSERT = text("INSERT INTO notes VALUES (1)")


class Note(orm.declarative_base()):
    __tablename__ = "notes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def connect(url, driver="psycopg2"):
    create = create_async_engine if driver == "asyncpg" else create_engine
    return create(make_url(url).set(drivername=f"postgresql+{driver}"), poolclass=NullPool)


def shard(home, tenant, **options):
    choosers = dict.fromkeys(("identity_chooser", "execute_chooser"), lambda *args, **kwargs: ["tenant"])
    shards = {"home": home, "tenant": tenant}
    return sessionmaker(
        class_=ShardedSession, shards=shards, shard_chooser=lambda *args, **kwargs: "tenant", **choosers, **options
    )


def in_flask(home, tenant):
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=home.url, SQLALCHEMY_ENGINE_OPTIONS={"poolclass": NullPool})
    db = SQLAlchemy(app, session_options={"class_": route_to(tenant, FlaskSession)})
    db.application = app  # the extension refers to it only weakly
    return db


def by_function(home, tenant):
    engines = iter([home])
    return lambda: Session(next(engines, tenant))


SESSIONS = {
    "get_bind": lambda home, tenant: sessionmaker(home, class_=route_to(tenant)),
    "scoped": lambda home, tenant: orm.scoped_session(sessionmaker(home, class_=route_to(tenant))),
    "sharded": lambda home, tenant: shard(home, tenant, bind=home),
    "sharded function": lambda home, tenant: lambda: shard(home, tenant, bind=home)(),
    "function": by_function,
    "flask": in_flask,
}


class Shop:
    def __init__(self, home, tenant):
        self.home = home
        self.tenant = tenant
        self.cleanup = ExitStack()

    def apply(self, handler, options=None, **settings):
        app = Celery(broker="memory://", set_as_current=False)
        harness = self.cleanup.enter_context(closing(Harness(app, **settings)))
        harness.job(name=uuid4().hex, shared=False, **options or {})(handler).apply(throw=True)

    def route(self, kind, driver="psycopg2"):
        return SESSIONS[kind](connect(self.home, driver), connect(self.tenant, driver))

    def count(self):
        """Return the numbers of the tenant's notes and of finished jobs."""
        done = run_sql(self.home, "SELECT 1 FROM core.processed_jobs WHERE state = 'done'")
        return len(run_sql(self.tenant, "SELECT 1 FROM notes")), len(done)


@pytest.fixture
def shop(database, servers):
    tenant = servers.databases().make()
    run_sql(tenant, SCHEMA)
    made = Shop(database, tenant)
    with made.cleanup:
        yield made
    servers.databases().drop(tenant)


def guard(session, **route):
    connection = session.connection(
        bind_arguments={"shard_id": "tenant"} if hasattr(session, "shard_chooser") else route
    )
    if connection.dialect.name == "postgresql":
        current_task.harness.once(connection, uuid4().hex)


def executes(session: Session):
    guard(session)
    session.execute(INSERT)


def flushes(session: Session):
    guard(session)
    session.add(Note(id=1))
    session.flush()


def adds(session: Session):
    guard(session)
    session.add(Note(id=1))


def writes_outside(session: Session, job: Job):
    with job.outside_transaction():
        session.execute(INSERT)


def recovers(session: Session):
    guard(session)
    session.execute(INSERT)
    with suppress(DBAPIError), session.begin_nested():
        session.execute(INSERT)


def swallows(session: Session):
    guard(session)
    session.execute(INSERT)
    with suppress(DBAPIError):
        session.execute(INSERT)


def swallows_after_function(session: Session):
    guard(session)
    session.execute(text("SELECT add_note()"))
    with suppress(DBAPIError):
        session.execute(INSERT)


def closes(session: Session):
    guard(session)
    session.execute(INSERT)
    session.close()


def rolls_back_after_flush(session: Session):
    guard(session)
    session.execute(INSERT)
    try:
        flushes(session)
    except DBAPIError:
        session.rollback()


@pytest.mark.parametrize("handler", [executes, flushes, adds])
@pytest.mark.parametrize("kind", SESSIONS)
def test_routed_write_commits(shop, kind, handler):
    shop.apply(handler, sessions=shop.route(kind))
    assert shop.count() == (1, 1)


@pytest.mark.parametrize("kind", SESSIONS)
def test_routed_write_without_once_is_refused(shop, kind):
    def write(session: Session):
        session.add(Note(id=1))

    with pytest.raises(TransactionRefused, match=r"another database.*once\(\)"):
        shop.apply(write, sessions=shop.route(kind))
    assert shop.count() == (0, 0)


@pytest.mark.parametrize("handler", [writes_outside, recovers])
def test_routed_write_survives_a_block(shop, handler):
    shop.apply(handler, sessions=shop.route("get_bind"))
    assert shop.count() == (1, 1)


@pytest.mark.parametrize("kind", ["get_bind", "scoped", "flask"])
def test_routed_write_commits_in_a_session_that_was_not_injected(shop, kind):
    def write():
        flushes(getattr(sessions, "session", sessions)())

    sessions = shop.route(kind)
    shop.apply(write, sessions=sessions)
    assert shop.count() == (1, 1)


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
@pytest.mark.parametrize("handler", [swallows, swallows_after_function, closes, rolls_back_after_flush])
def test_undone_routed_write_fails_the_job(shop, handler, driver):
    with pytest.raises(TransactionRefused, match=r"test_routed_sessions\.py:\d+ wrote to another database and then"):
        shop.apply(handler, sessions=shop.route("get_bind", driver))
    assert shop.count() == (0, 0)


def test_deferred_commits_may_roll_back_a_routed_write(shop):
    shop.apply(rolls_back_after_flush, {"defer_commits": True}, sessions=shop.route("get_bind"))
    assert shop.count() == (0, 1)


def test_routed_read_may_fail_and_roll_back(shop):
    def read(session: Session):
        session.execute(text("SELECT count(*) FROM notes"))
        with suppress(DBAPIError):
            session.execute(text("SELECT 1 / 0"))
        session.rollback()

    shop.apply(read, sessions=shop.route("get_bind"))
    assert shop.count() == (0, 1)


def test_unrelated_routing_session_that_is_left_open_fails_the_job(shop):
    def write():
        flushes(session)

    with shard(connect(shop.home), connect(shop.tenant))() as session:
        with pytest.raises(TransactionRefused, match="did not commit them"):
            shop.apply(write, sessions=connect(shop.home))
        assert shop.count() == (0, 0)


@pytest.mark.parametrize("setting", ["sessions", "database_url"])
def test_bind_arguments_commit_before_the_fence(shop, setting):
    def write(session: Session):
        guard(session, bind=(engine := connect(shop.tenant)))
        session.execute(text(f"INSERT INTO notes VALUES {rows}"), bind_arguments={"bind": engine})

    settings = {setting: connect(shop.home) if setting == "sessions" else shop.home}
    rows = "(1, 7), (2, 7)"  # fails only at the commit
    with pytest.raises(Exception, match="notes_code_key"):
        shop.apply(write, **settings)
    assert shop.count() == (0, 0)
    rows = "(1, 7)"
    shop.apply(write, **settings)
    assert shop.count() == (1, 1)


def test_routed_write_to_another_kind_of_database_commits(shop, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/notes.db", poolclass=NullPool)
    Note.metadata.create_all(engine)
    sessions = sessionmaker(connect(shop.home), class_=route_to(engine))
    with pytest.raises(TransactionRefused, match="rolled back or closed"):
        shop.apply(closes, sessions=sessions)
    shop.apply(flushes, sessions=sessions)
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM notes")) == 1


@pytest.mark.parametrize("body", [flushes, executes, swallows, swallows_after_function, closes])
def test_async_routed_write_commits_or_fails_the_job(shop, body):
    async def write(session: AsyncSession):
        await asyncio.sleep(0)
        await session.run_sync(body)

    routing = route_to(connect(shop.tenant, "asyncpg").sync_engine)
    with suppress(TransactionRefused):
        shop.apply(write, sessions=async_sessionmaker(connect(shop.home, "asyncpg"), sync_session_class=routing))
    assert shop.count() == ((1, 1) if body in (flushes, executes) else (0, 0))


@pytest.mark.parametrize("wrap", [lambda factory: factory, lambda factory: lambda: factory()])
def test_sharded_session_without_a_bind_is_rejected(wrap):
    engine = connect("postgresql://")
    with pytest.raises(ConfigError, match=r"ShardedSession.*Create it with bind="):
        Adapters(sessions=wrap(shard(engine, engine))).create_database()


@pytest.mark.parametrize(("kind", "verdict"), [("function", "warning"), ("scoped", "ok"), ("get_bind", "ok")])
def test_check_warns_of_a_function_that_may_choose_by_tenant(kind, verdict):
    engine = connect("postgresql://")
    harness = Harness(Celery(set_as_current=False), sessions=SESSIONS[kind](engine, engine))
    [finding] = run_check(CHECKS["sessions-function"], Facts(harness, harness.settings))
    assert finding.verdict == verdict

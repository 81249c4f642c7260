"""The pytest fixtures for an application that passes `sessions=`."""

from contextlib import closing, nullcontext

import pytest
from celery import Celery
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker

from harness import Harness, UsageError
from harness.testing import Completed, Jobs
from harness.testing.servers import Servers
from tests.rigs.workers import State

INSERT, COUNT = text("INSERT INTO ledger (note) VALUES ('a')"), text("SELECT count(*) FROM ledger")


def create_harness(sessions):
    return closing(Harness(Celery("tests", broker="memory://", set_as_current=False), sessions=sessions))


@pytest.fixture(params=["scoped", "flask"])
def harness_app(request, database):
    url = make_url(database).set(drivername="postgresql+psycopg")
    if request.param == "flask":
        flask = Flask("tests")
        flask.config["SQLALCHEMY_DATABASE_URI"] = url
        sessions, context = SQLAlchemy(flask, engine_options={"poolclass": NullPool}), flask.app_context()
    else:
        sessions, context = scoped_session(sessionmaker(create_engine(url, poolclass=NullPool))), nullcontext()
    with closing(State(database)) as state, context, create_harness(sessions) as harness:
        yield harness
        assert state.sql("SELECT FROM ledger") == []


@pytest.fixture
def harness_database_url(harness_app):
    return Servers().database_url(harness_app)


def test_application_session_job_and_fixture_share_one_transaction(harness_app, harness_jobs, harness_session):
    session = getattr(harness_app.settings.sessions, "session", harness_app.settings.sessions)

    @harness_app.job(shared=False)
    def add():
        session.execute(INSERT)
        return session.scalar(COUNT)

    session.execute(INSERT)
    with harness_app.sending(session):
        add.delay()
    session.commit()
    assert [ran.outcome for ran in harness_jobs.drain()] == [Completed(2)]
    assert harness_session.scalar(COUNT) == session.scalar(COUNT) == 2


def test_async_job_names_the_alternatives(database):
    engine = create_async_engine(make_url(database).set(drivername="postgresql+asyncpg"), poolclass=NullPool)
    with create_harness(engine) as harness, harness.database.engine.connect() as connection:

        @harness.job(shared=False)
        async def read(session: AsyncSession): ...

        with Jobs(harness, connection) as jobs, pytest.raises(UsageError, match="harness_worker"):
            jobs.run(read)

"""A URL stands in for a lost `sessions=` only if a job would write the same rows through either."""

import pytest
from sqlalchemy import NullPool, create_engine, event
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from harness.worker.spawning.plain_sessions import is_replaceable

URL = "postgresql+psycopg2://shop@127.0.0.1/shop"


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, True),
        ({"pool_size": 3, "pool_pre_ping": True}, True),
        ({"poolclass": NullPool, "connect_args": {"connect_timeout": 5, "keepalives_idle": 30}}, True),
        ({"connect_args": {"options": "-csearch_path=shop"}}, False),
        ({"connect_args": {"dbname": "other"}}, False),
        ({"creator": object}, False),
        ({"isolation_level": "SERIALIZABLE"}, False),
        ({"execution_options": {"schema_translate_map": {None: "shop"}}}, False),
        ({"json_serializer": repr}, False),
    ],
)
def test_engine_options(driver, options, expected):
    engine = create_engine(URL.replace("psycopg2", driver), **options)
    assert is_replaceable(engine, URL) is expected
    assert is_replaceable(sessionmaker(engine, autoflush=False, expire_on_commit=False), URL) is expected


@pytest.mark.parametrize("name", ["connect", "checkout", "do_connect", "begin", "after_begin", "do_orm_execute"])
def test_listener_cannot_be_replaced(name):
    sessions = sessionmaker(engine := create_engine(URL))
    event.listen(sessions if hasattr(Session.dispatch, name) else engine, name, lambda *_: None)
    assert not is_replaceable(sessions, URL)


@pytest.mark.parametrize("url", ["", f"{URL}2", f"{URL}?options=-crole=clerk", URL.replace("shop@", "owner@")])
def test_other_url_is_no_replacement(url):
    assert not is_replaceable(create_engine(URL), url)


def test_other_kinds_of_session_cannot_be_replaced():
    engine = create_engine(URL)
    kinds = [
        scoped_session(sessionmaker(engine)),
        sessionmaker(engine, class_=type("TenantSession", (Session,), {})),
        sessionmaker(engine, info={"tenant": 7}),
        async_sessionmaker(create_async_engine(URL.replace("psycopg2", "asyncpg"))),
        lambda: engine,
    ]
    assert [kind for kind in kinds if is_replaceable(kind, URL)] == []

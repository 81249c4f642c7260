"""Missing tables, missing privileges and other databases raise clear errors that do not leak arguments."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.engine import make_url
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from harness import UsageError
from harness.core.errors import ConfigError, TablesUnusable
from tests.jobs.enqueue.conftest import Shop

SECRET = "4111-1111-1111-1111"


@pytest.fixture
def shop(database: str) -> Iterator[Shop]:
    made = Shop(database)
    yield made
    made.engine.dispose()
    made.harness.close()


def get_safe_message(raised: pytest.ExceptionInfo[TablesUnusable]) -> str:
    """Assert that the traceback hides the job's arguments, and return the error message."""
    whole = "".join(traceback.format_exception(raised.value))
    assert "UndefinedTable" in whole or "InvalidSchema" in whole or "permission denied" in whole or "hidden" in whole
    assert "SQL parameters hidden" in whole
    assert "NDExMS" not in whole, "the traceback contains the base64-encoded arguments"
    return str(raised.value)


@pytest.mark.parametrize("schema", ["core_of_nobody"])
def test_missing_tables_suggest_migrate(shop: Shop, schema: str) -> None:
    shop.harness.__dict__.pop("store", None)
    with shop.begin() as session:
        session.execute(text("DROP SCHEMA core CASCADE"))
    for kind in (Session, scoped_session):
        made: Any = Session(shop.engine) if kind is Session else scoped_session(sessionmaker(shop.engine))
        with pytest.raises(TablesUnusable) as raised:
            shop.harness.enqueue(made, shop.echo, card=SECRET)
        assert "harness migrate. Nothing was enqueued." in get_safe_message(raised)
        assert f"schema 'core' of postgresql+psycopg2://{shop.url.username}" in str(raised.value)
        made.rollback()
        made.close()
    with shop.engine.connect() as connection, pytest.raises(TablesUnusable, match="harness migrate"):
        shop.harness.enqueue(connection, shop.echo, card=SECRET)
    assert isinstance(raised.value, ConfigError)


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_missing_tables_suggest_migrate_on_async_session(shop: Shop, driver: str) -> None:
    with shop.begin() as session:
        session.execute(text("DROP TABLE core.inbox CASCADE"))

    async def run() -> None:
        engine = create_async_engine(shop.url.set(drivername=f"postgresql+{driver}"))
        async with AsyncSession(engine) as session:
            with pytest.raises(TablesUnusable, match="harness migrate") as raised:
                await shop.harness.enqueue(session, shop.echo.s(card=SECRET))
            get_safe_message(raised)
        await engine.dispose()

    asyncio.run(run())


def test_missing_privileges_suggest_grants(shop: Shop) -> None:
    with shop.begin() as session:
        session.execute(text("DROP ROLE IF EXISTS unusable_test"))
        session.execute(text("CREATE ROLE unusable_test"))
    try:
        with Session(shop.engine) as session:
            session.execute(text("SET LOCAL ROLE unusable_test"))
            with pytest.raises(TablesUnusable, match=r"permission denied .* harness migrate --grants ROLE") as raised:
                shop.harness.enqueue(session, shop.echo, card=SECRET)
            get_safe_message(raised)
    finally:
        with shop.begin() as session:
            session.execute(text("DROP ROLE unusable_test"))


def test_application_flush_error_propagates_unchanged(shop: Shop) -> None:
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "no_such_table"
        id: Mapped[int] = mapped_column(primary_key=True)

    with Session(shop.engine) as session:
        session.add(Order(id=1))
        with pytest.raises(ProgrammingError, match="no_such_table") as raised:
            shop.harness.enqueue(session, shop.echo, card=SECRET)
    assert not raised.value.hide_parameters


def test_non_postgresql_session_is_rejected(shop: Shop) -> None:
    engine = create_engine("sqlite://")
    for make in (lambda: Session(engine), lambda: scoped_session(sessionmaker(engine)), engine.connect):
        made: Any = make()
        with pytest.raises(UsageError, match="The session uses sqlite"):
            shop.harness.enqueue(made, shop.echo, card=SECRET)
        made.close()
    engine.dispose()
    assert make_url(shop.state_url).get_backend_name() == "postgresql"


def test_driver_connection_is_rejected(shop: Shop) -> None:
    url = shop.harness.database.url.set(drivername="postgresql").render_as_string(hide_password=False)
    with psycopg.connect(url) as connection, pytest.raises(UsageError, match="cannot execute SQL"):
        shop.harness.once(connection, "step", job_id="j")  # type: ignore[call-overload]

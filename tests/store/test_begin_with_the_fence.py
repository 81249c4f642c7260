"""BEGIN is sent together with the fence, bypassing psycopg2. The handler must still run in that transaction."""

from collections.abc import Callable, Iterator
from typing import Any

import psycopg2
import pytest
from psycopg2.extensions import TRANSACTION_STATUS_IDLE, TRANSACTION_STATUS_INTRANS
from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments.message import Message
from harness.db.database import Database
from harness.db.dbapi.direct import first_row
from harness.delivery.context import Failed
from harness.delivery.types import Delivery, Timeouts
from harness.outcomes.outcome import Completed, Duplicate
from harness.store.inbox import Arrival
from harness.store.store import Store
from tests.delivery.running import attempt as work
from tests.rigs.servers import run_sql

MESSAGE = Message(b"{}", "application/json", "utf-8", {}, {}, "q")


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    run_sql(database, "CREATE TABLE effects (n int)")
    made = Database(database)
    yield made
    made.dispose()


@pytest.fixture
def run(db: Database) -> Callable[..., Any]:
    """Return a function that runs a handler under a job ID."""

    def run(id_: str, handler: Callable[[Session], Any]) -> Any:
        copy = Delivery(Arrival("s", "s/t", "t", id_, MESSAGE))
        return work(db, Store.of("core"), copy, lambda session, job: handler(session), Timeouts(fence_wait=0.3))

    return run


def effects(url: str) -> int:
    return int(str(run_sql(url, "SELECT count(*) FROM effects")[0][0]))


def insert(session: Session) -> None:
    session.execute(text("INSERT INTO effects VALUES (1)"))


def raw(session: Session) -> Any:
    return session.connection().connection.dbapi_connection


def test_job_commits_once_and_restores_connection_state(run: Callable[..., Any], db: Database, database: str) -> None:
    seen: list[Any] = []

    def handler(session: Session) -> None:
        insert(session)
        seen.append(raw(session))

    assert run("a", handler) == Completed(None)
    assert isinstance(run("a", handler), Duplicate)
    assert effects(database) == 1
    [connection] = seen
    assert not connection.autocommit
    assert connection.get_transaction_status() == TRANSACTION_STATUS_IDLE


def test_failed_handler_is_rolled_back(run: Callable[..., Any], database: str) -> None:
    def handler(session: Session) -> None:
        insert(session)
        raise LookupError

    assert isinstance(run("a", handler), Failed)
    assert effects(database) == 0
    assert run("a", insert) == Completed(None)


@pytest.mark.parametrize("executed", [True, False])
def test_handler_can_use_named_cursors(executed: bool, run: Callable[..., Any], database: str) -> None:
    def handler(session: Session) -> int:
        insert(session)
        if not executed:
            raw(session).cursor("unused")
            return 3
        rows = session.execute(
            text("SELECT generate_series(1, 3)"), execution_options={"stream_results": True, "max_row_buffer": 1}
        )
        found = len(rows.all())
        insert(session)
        return found

    assert run("a", handler) == Completed(3)
    assert effects(database) == (2 if executed else 1)
    assert isinstance(run("a", handler), Duplicate)


def test_handler_can_write_large_objects(run: Callable[..., Any], database: str) -> None:
    def handler(session: Session) -> int:
        large = raw(session).lobject(mode="wb")
        large.write(b"x")
        return int(large.oid)

    result = run("a", handler).result
    assert run_sql(database, "SELECT count(*) FROM pg_largeobject_metadata WHERE oid = %s", result) == [(1,)]


def test_writes_after_raw_rollback_do_not_autocommit(run: Callable[..., Any], database: str) -> None:
    def handler(session: Session) -> None:
        raw(session).rollback()
        assert not raw(session).autocommit
        raw(session).cursor().execute("INSERT INTO effects VALUES (1)")

    assert "has ended while the handler ran" in str(run("a", handler).error)
    assert effects(database) == 0


def test_first_row_wraps_driver_error_and_allows_rollback(db: Database) -> None:
    with db.engine.connect() as connection:
        connection.begin()
        with pytest.raises(DBAPIError) as failed:
            first_row(connection, "SELECT 1/%(by)s", {"by": 0})
        assert isinstance(failed.value.orig, psycopg2.errors.DivisionByZero)
        assert not failed.value.connection_invalidated
        connection.rollback()
        assert first_row(connection, "SELECT %(n)s", {"n": 1}) == (1,)
        assert connection.connection.dbapi_connection.get_transaction_status() == TRANSACTION_STATUS_INTRANS  # type: ignore[union-attr]


def test_lost_connection_is_invalidated(db: Database, database: str) -> None:
    with db.engine.connect() as connection:
        pid = connection.connection.dbapi_connection.info.backend_pid  # type: ignore[union-attr]
        run_sql(database, "SELECT pg_terminate_backend(%s, 5000)", pid)
        with pytest.raises(DBAPIError) as failed:
            first_row(connection, "SELECT 1", {})
        assert failed.value.connection_invalidated
        assert connection.invalidated
    with db.begin() as session:
        assert session.scalar(text("SELECT 1")) == 1


def test_begin_uses_connection_isolation_level(db: Database) -> None:
    with db.engine.connect() as connection:
        connection.execution_options(isolation_level="SERIALIZABLE")
        assert first_row(connection, "SHOW transaction_isolation", {}) == ("serializable",)
        connection.rollback()


@pytest.mark.parametrize("level", ["repeatable read", "serializable"])
def test_default_isolation_level_applies_only_to_handlers(
    database: str, run: Callable[..., Any], db: Database, level: str
) -> None:
    run_sql(database, f"ALTER DATABASE {make_url(database).database} SET default_transaction_isolation = '{level}'")
    show, seen = text("SHOW transaction_isolation"), list[Any]()
    assert run("a", lambda session: seen.append(session.scalar(show))) == Completed(None)
    with db.begin() as session:
        assert [*seen, session.scalar(show)] == [level, "read committed"]

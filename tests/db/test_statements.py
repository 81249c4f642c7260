"""Classification of a handler's SQL, and isolation of session state between jobs."""

from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness
from harness.arguments.message import Message
from harness.db.statements import Effect, inspect_sql
from harness.delivery.context import Failed
from harness.delivery.job import Job
from harness.delivery.types import Delivery, Timeouts
from harness.outcomes.outcome import Completed
from harness.store.inbox import Arrival
from tests.delivery.running import attempt as work
from tests.rigs.workers import until


@pytest.mark.parametrize(
    "sql",
    [
        "SET search_path = other",
        "set session statement_timeout to 0",
        "/* why */ SET ROLE somebody",
        "SET SESSION AUTHORIZATION x",
        "SET TIME ZONE 'UTC'",
        "SELECT 1; SET x.y = 'z'",
        "RESET ALL",
        "SELECT 1 INTO TEMP t",
        "LISTEN jobs",
        "LOAD 'auto_explain'",
        "PREPARE p AS SELECT 1",
        "CREATE TEMP TABLE t (x int)",
        "create temporary view v as select 1",
        "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
        "SELECT pg_advisory_lock(1)",
        "SELECT pg_try_advisory_lock_shared(1)",
        "SELECT set_config('a.b', 'c', false)",
        "SELECT set_config('a.b', %(value)s, %(local)s)",
        "SELECT set_config('a.b', 'c', true), set_config('a.b', 'c', false)",
    ],
)
def test_statement_changes_session_state(sql: str) -> None:
    assert inspect_sql(sql).effect is Effect.changes_session


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT 1",
        "SET LOCAL search_path = other",
        "SET CONSTRAINTS ALL DEFERRED",
        "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        "UPDATE t SET x = 1",
        "INSERT INTO t VALUES ('SET x = 1')",
        "SELECT set_config('a.b', %(value)s, true)",
        "SELECT pg_advisory_xact_lock(1)",
        "CREATE TABLE temperature (x int)",
        "SAVEPOINT s",
        "ROLLBACK TO s",
        "DECLARE c CURSOR FOR SELECT 1",
        "SETTLE",
        "INSERT INTO t VALUES ('done; commit')",
        "DO $x$ BEGIN PERFORM 1; END $x$",
    ],
)
def test_statement_has_no_lasting_effect(sql: str) -> None:
    assert inspect_sql(sql).effect is Effect.none


@pytest.mark.parametrize("sql", ["COMMIT", "SET x.y = 1; COMMIT", "PREPARE TRANSACTION 'x'", "SELECT 1; ROLLBACK"])
def test_statement_ends_transaction(sql: str) -> None:
    assert inspect_sql(sql).effect is Effect.ends_transaction


@pytest.fixture
def harness(database: str) -> Iterator[Harness]:
    made = Harness(Celery("leaves", broker="memory://", set_as_current=False), service="tests", database_url=database)
    yield made
    made.close()


def run(harness: Harness, job_id: str, sql: str, *, fails: bool = False) -> list[Any]:
    """Run `sql` in a job. Return the backend PID and the statement timeout that the job started with."""
    seen: list[Any] = []

    def handler(session: Session, job: Job) -> None:
        seen.append(session.execute(text("SELECT pg_backend_pid(), current_setting('statement_timeout')")).one())
        session.execute(text(sql))
        if fails:
            raise ValueError("no")

    message = Message(b"", None, None, {}, {}, "q")
    copy = Delivery(Arrival("tests", "tests/t", "t", job_id, message))
    assert isinstance(work(harness.database, harness.store, copy, handler, Timeouts()), Failed if fails else Completed)
    return seen


@pytest.mark.parametrize("fails", [False, True])
def test_session_state_does_not_leak_to_next_job(harness: Harness, fails: bool) -> None:
    [(first, usual)] = run(harness, "plain", "SELECT 1")
    [(second, _)] = run(harness, "local", "SET LOCAL statement_timeout = 77", fails=fails)
    assert second == first, "SET LOCAL needs no reconnect"
    run(harness, "leaves", "SET statement_timeout = 77", fails=fails)
    [(third, after)] = run(harness, "next", "SELECT 1")
    assert after == usual
    assert third != first
    run(harness, "locks", "SELECT pg_advisory_lock(4711)", fails=fails)
    [(other, _)] = run(harness, "last", "SELECT 1")
    assert other != third
    with harness.database.begin() as session:
        locks = text("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 4711")
        until(lambda: session.scalar(locks) == 0, 60, "the closed connection's backend has exited")

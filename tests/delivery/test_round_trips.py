"""Count a successful job's statements in PostgreSQL's log."""

import json
from typing import Any

from celery import Celery
from sqlalchemy import create_engine, text

from harness import Harness
from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage
from harness.core.ids import uuid7
from harness.db.urls import with_driver
from harness.worker.pool.child import Reply, trace_job
from tests.rigs.servers import Postgres
from tests.rigs.statement_log import SEEN, app, logging_postgres, statements

__all__ = ["app", "logging_postgres"]


def deliver(job_id: str, n: int = 1, **more: Any) -> Reply:
    headers = {"task": "insert", "id": job_id, "lang": "py", **more}
    message = Message(json.dumps([[], {"n": n}, {}]).encode(), "application/json", "utf-8", headers, {}, "q")
    request: dict[str, Any] = dict(headers, delivery_info={})
    return trace_job("insert", job_id, request, BrokerMessage(message, redelivered=False), None)[1]


def test_fence_handler_commit_in_three_round_trips_and_one_row(app: Celery, logging_postgres: Postgres) -> None:
    assert deliver(uuid7()).outcome == "completed"  # the first one also opens the connection
    before = len(statements(logging_postgres))
    assert deliver(uuid7()).outcome == "completed"
    fence, handler, commit = statements(logging_postgres)[before:]
    assert [part.split()[0] for part in fence.split("; ")] == ["BEGIN", "SELECT"]
    assert "start_job" in fence
    assert "/* handler */" in handler
    assert commit.split("; ")[1] == "COMMIT"
    engine = create_engine(with_driver(Harness.of(app).settings.database_url))
    with engine.connect() as connection:
        tables = ("processed_jobs", "inbox", "dead_letters", "audit_log")
        rows = [connection.scalar(text(f"SELECT count(*) FROM core.{table}")) for table in tables]
    engine.dispose()
    assert rows == [2, 0, 0, 0]


def test_storing_a_result_costs_one_statement(app: Celery, logging_postgres: Postgres) -> None:
    """An ignored result and None cost nothing."""
    app.conf.result_backend = "cache+memory://"
    for ignored, n, kept in ((True, 1, []), (False, 0, []), (False, 1, ["UPDATE core.processed_jobs SET result"])):
        deliver(uuid7(), ignore_result=ignored)
        before = len(statements(logging_postgres))
        job_id = uuid7()
        assert deliver(job_id, n, ignore_result=ignored).outcome == "completed"
        fence, _handler, *others, commit = statements(logging_postgres)[before:]
        assert (fence.split("; ")[0], commit.split("; ")[1]) == ("BEGIN", "COMMIT")
        assert [one[: len(kept[0])] for one in others] == kept if kept else others == []
        assert app.AsyncResult(job_id).state == ("PENDING" if ignored else "SUCCESS")


def test_handler_has_its_own_lock_timeout(app: Celery) -> None:
    SEEN.clear()
    deliver(uuid7())
    Harness.of(app).close()
    engine = create_engine(with_driver(Harness.of(app).settings.database_url), isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(text("ALTER ROLE CURRENT_USER SET lock_timeout = '7s'"))
    engine.dispose()
    deliver(uuid7())
    assert SEEN == ["0", "7s"]

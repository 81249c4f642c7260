"""Count the statements that an ordering key adds, using PostgreSQL's log."""

from __future__ import annotations

import json
from typing import Any

import pytest
from celery import Celery
from sqlalchemy import text

from harness import Harness
from harness.arguments.message import Message
from harness.brokers.messages import CONSUMER, DISPATCH, GENERATION, ORDERED, BrokerMessage
from harness.core.ids import uuid7
from harness.db.dbapi.direct import DirectSql
from harness.store.fence import Key
from harness.store.ordering import Turn
from harness.worker.pool.child import Reply, trace_job
from tests.delivery.ordering.lane import Lane
from tests.rigs.servers import Postgres
from tests.rigs.statement_log import app, logging_postgres, statements

__all__ = ["app", "logging_postgres"]


def relayed(app: Celery, key: str | None) -> Reply:
    """Enqueue a job and run the relay's delivery in this process."""
    harness, job_id = Harness.of(app), uuid7()
    with harness.database.begin() as session:
        call = app.tasks["insert"].s(n=1)
        harness.enqueue(session, call, job_id=job_id, ordering_key=key)
        row = harness.store.inbox.find(session, _key(job_id))
    assert row is not None
    marks = {CONSUMER: row.consumer, GENERATION: str(row.generation), DISPATCH: "1"}
    marks |= {} if key is None else {ORDERED: key}
    headers = {"task": "insert", "id": job_id, "lang": "py"}
    body = json.dumps([[], {"n": 1}, {}]).encode()
    message = Message(body, "application/json", "utf-8", headers, {}, "q")
    wire = BrokerMessage(message, redelivered=False, marks=marks)
    request: dict[str, Any] = dict(headers, delivery_info={})
    return trace_job("insert", job_id, request, wire, None)[1]


def _key(job_id: str) -> Any:
    return Key(job_id, "trips/insert")


@pytest.mark.parametrize("key", [None, "account 7"])
def test_ordering_adds_one_statement_before_and_after_commit(
    app: Celery, logging_postgres: Postgres, key: str | None
) -> None:
    assert relayed(app, key).outcome == "completed"  # the first job also detects the schema
    before = len(statements(logging_postgres))
    assert relayed(app, key).outcome == "completed"
    found = statements(logging_postgres)[before:]
    work = found[next(n for n, one in enumerate(found) if one.startswith("BEGIN; ")) :]
    # Only the first line of a multiline statement is matched.
    kinds = ["pg_try_advisory_xact_lock" in one or one.startswith("WITH head AS") for one in work]
    usual = [one for one, of_order in zip(work, kinds, strict=True) if not of_order]
    assert [one.split()[0].rstrip(";") for one in usual] == ["BEGIN", "SELECT", "SELECT"]
    assert usual[-1].split("; ")[1] == "COMMIT"
    assert sum(kinds) == (0 if key is None else 2)
    if key is not None:
        assert work[-1].startswith("WITH head AS"), "behind the commit, and outside of a transaction"
        assert work[-2] == usual[-1]


@pytest.mark.parametrize("setting", ["on", "off"])
def test_taking_a_turn_leaves_the_handler_its_planner_settings(lane: Lane, setting: str) -> None:
    lane.put("job")
    with lane.database.begin() as session:
        session.execute(text(f"SET LOCAL enable_sort = {setting}"))
        row = lane.store.inbox.find(session, Key("job", "s/t"))
        assert lane.store.order.try_lock_key(DirectSql.of(session), row.id, row.position) is Turn.ours
        assert session.scalar(text("SHOW enable_sort")) == setting

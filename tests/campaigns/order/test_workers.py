"""Ordering on real workers: a short order campaign, an injected bug, blocked keys and relay wakeups."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy.orm import Session

from tests.campaigns.order.load import Producer
from tests.campaigns.order.run import TABLES, check, order
from tests.campaigns.runner.brokers import each_broker
from tests.campaigns.runner.command import Run
from tests.rigs.forked import celery
from tests.rigs.servers import Servers
from tests.rigs.workers import ROOT, State, Worker, on_one_broker, until

CAPPED_RUNS = "CREATE TABLE capped_runs (id bigserial PRIMARY KEY, job text NOT NULL, beside int NOT NULL)"


@each_broker
def test_order_holds_under_kills(servers: Servers, broker: str, tmp_path: Path) -> None:
    report = order(Run(servers, broker, tmp_path, seed=3), jobs=160, keys=8, pause=(0.2, 1.0), longest=400)
    assert report.broken == {}
    assert report.counts["runs"] >= 160
    assert report.counts["kills"] > 0


def test_injected_ordering_bug_is_detected(servers: Servers, tmp_path: Path) -> None:
    """Neither the relay nor the worker checks the order."""
    report = order(Run(servers, "redis", tmp_path, seed=3), jobs=100, keys=4, pause=(99, 99), longest=120, fault="both")
    assert len(report.broken["violations"]) > 5, report


def test_checker_detects_lost_and_duplicated_jobs(database: str) -> None:
    state = State(database)
    state.sql(TABLES)
    state.sql("INSERT INTO order_runs (key, number, seen) VALUES ('key-000', 0, 0), ('key-000', 2, 1)")
    state.sql("INSERT INTO order_effects (key, number) VALUES ('key-000', 0), ('key-000', 0), ('key-000', 2)")
    assert str(check(state, 3, 1)) == "jobs=3 keys=1 runs=2 violations=1 lost=1 doubled=1"
    state.close()


@pytest.fixture
def producer(database: str) -> Iterator[Producer]:
    made = Producer(database)
    yield made
    made.close()


def harness_command(database: str, broker: str, *arguments: str) -> Any:
    """Run a `harness` command and return its JSON output."""
    settings = {"BROKER_URL": broker, "HARNESS_DATABASE_URL": database}
    done = celery(["-A", "tests.rigs.apps.standard", "harness", *arguments, "--json"], os.environ | settings, ROOT)
    assert done.returncode in (0, 3), done.stdout + done.stderr
    return json.loads(done.stdout)


@on_one_broker
def test_key_advances_without_polling_and_blocks_on_dead_letter(
    start_worker: Callable[..., Worker], producer: Producer, state: State, database: str, broker_url: str
) -> None:
    """The relay polls every 20 seconds, so progress depends on notifications."""
    state.sql(TABLES)
    start_worker(options=["-I", "tests.campaigns.order.jobs"], harness_relay_poll=20.0)
    key = f"account {uuid4().hex[:6]}"
    began = time.monotonic()
    with Session(producer.engine) as session, session.begin():
        for number in range(12):
            producer.put(session, key, number)
        producer.harness.enqueue(session, producer.blocking.s(key=key), job_id=f"{key} dies", ordering_key=key)
        for number in range(12, 15):
            producer.put(session, key, number)
    until(lambda: state.letter(f"{key} dies") is not None, 120, "the blocking job is dead")
    # Polling alone would need twelve intervals.
    assert time.monotonic() - began < 100
    [blocked] = harness_command(database, broker_url, "inbox", "--blocked")
    assert (blocked["ordering_key"], blocked["job_id"], blocked["waiting"]) == (key, f"{key} dies", 3)
    until(lambda: state.sql("SELECT 1 FROM core.inbox WHERE relay_error IS NOT NULL"), 60, "later jobs are held")
    waits = {row["job_id"]: row["waits_for"] for row in harness_command(database, broker_url, "inbox")["jobs"]}
    assert waits[f"{key}-12"] == f"blocked by dead letter {blocked['dead_letter_id']}"
    shown = harness_command(database, broker_url, "dead-letters", "show", str(blocked["dead_letter_id"]))
    assert shown["blocks"] is True
    assert state.sql("SELECT count(*) FROM order_effects")[0][0] == 12
    harness_command(
        database, broker_url, "dead-letters", "discard", str(blocked["dead_letter_id"]), "--note", "not owed"
    )
    until(lambda: state.sql("SELECT count(*) FROM order_effects")[0][0] == 15, 60, "the key resumes")
    assert harness_command(database, broker_url, "inbox", "--blocked") == []
    seen = [tuple(row) for row in state.sql("SELECT number, seen FROM order_runs ORDER BY id")]
    assert seen == [(number, number) for number in range(15)]


@on_one_broker
def test_serial_jobs_do_not_wait_for_polls(
    start_worker: Callable[..., Worker], producer: Producer, state: State, broker_url: str
) -> None:
    """With one job in flight and a 5 s poll, each completion must wake the relay to send the next of fifty."""
    state.sql(CAPPED_RUNS)
    start_worker(options=["-I", "tests.campaigns.order.capped"], harness_relay_poll=5.0)
    with Session(producer.engine) as session, session.begin():
        producer.harness.enqueue_many(session, [producer.alone.s() for _ in range(50)])
    until(lambda: state.sql("SELECT 1 FROM capped_runs"), 60, "the first has run")
    began = time.monotonic()
    until(lambda: state.sql("SELECT count(*) FROM capped_runs")[0][0] == 50, 120, "all have run")
    # Polling alone would take 245 s.
    assert time.monotonic() - began < 60
    assert tuple(state.sql("SELECT max(beside), count(DISTINCT job) FROM capped_runs")[0]) == (0, 50)


@on_one_broker
def test_concurrent_transactions_keep_enqueue_order(
    start_worker: Callable[..., Worker], producer: Producer, state: State, broker_url: str
) -> None:
    """Jobs run in call order. The transactions block neither each other nor other keys."""
    state.sql(TABLES)
    start_worker(options=["-I", "tests.campaigns.order.jobs"])
    key = f"account {uuid4().hex[:6]}"
    with Session(producer.engine) as first, Session(producer.engine) as second:
        for session in (first, second):
            session.connection().exec_driver_sql("SET LOCAL lock_timeout = '300ms'")
        producer.put(first, key, 0)
        producer.put(second, key, 1)
        producer.put(first, key, 2)
        second.commit()
        with Session(producer.engine) as third, third.begin():
            producer.put(third, key, 3)
            producer.put(third, f"not {key}", 0)
        until(lambda: state.sql("SELECT 1 FROM core.inbox WHERE relay_error LIKE 'held by%'"), 30, "it is held")
        until(lambda: state.sql("SELECT 1 FROM order_effects"), 60, "the other key runs")
        assert [row.key for row in state.sql("SELECT key FROM order_runs")] == [f"not {key}"]
        first.commit()
    until(lambda: state.sql("SELECT count(*) FROM order_effects")[0][0] == 5, 60)
    runs = state.sql("SELECT number FROM order_runs WHERE key NOT LIKE 'not %' ORDER BY id")
    assert [row.number for row in runs] == [0, 1, 2, 3]

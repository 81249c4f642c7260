"""Calling a `Batch` handler from a bundle and from the test helpers."""

from __future__ import annotations

import json
import pickle
import time
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Batch, Harness, JobTask
from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage
from harness.core.errors import SignatureError
from harness.db.database import Database
from harness.features.bundles import child as child_bundles
from harness.features.bundles import shared_transaction as shared
from harness.features.bundles.child import run_bundle
from harness.features.bundles.progress import BundleProgress, map_progress_memory
from harness.testing import Jobs
from harness.worker.pool.child import Reply


@dataclass
class Credit:
    account: int


@pytest.fixture
def app(database: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Celery]:
    monkeypatch.setattr(child_bundles, "START_WINDOW", 60.0)
    made = Celery("batches", broker="memory://", set_as_current=True)
    made.conf.harness_database_url = database
    yield made
    made.close()


def run(name, accounts, **headers):
    """Run one bundle with a job per account, and return the outcomes by position."""
    map_progress_memory()
    calls = []
    for account in accounts:
        body, own = json.dumps([[{"account": account}], {}, {}]).encode(), {"id": uuid4().hex, "task": name, **headers}
        received = BrokerMessage(Message(body, "application/json", "utf-8", own, {}, "q"), redelivered=False)
        calls.append((name, own["id"], {**own, "delivery_info": {}}, received, json.loads(body)))
    _, replies, _ = run_bundle(calls, BundleProgress.allocate().slot, True)
    return {position: Reply.unpack(*reply).outcome for position, _, reply, *_ in map(pickle.loads, replies)}


def test_batch_is_one_call_with_on_begin_for_its_tenant(app: Celery) -> None:
    """`harness_on_begin` chooses the rows that a tenant may see."""
    tenants: list[str | None] = []
    calls: list[tuple[list[int], int]] = []
    app.conf.harness_on_begin = lambda session, tenant: tenants.append(tenant)

    def credit(session: Session, credits: Batch[Credit]) -> None:
        calls.append(([one.account for one in credits], len({job.id for job in credits.jobs})))

    harness = Harness(app)
    harness.job(name="credit_each_tenant", shared=False)(credit)
    assert run("credit_each_tenant", [0, 2, 4, "seven"], harness_tenant="a") == {
        **dict.fromkeys(range(3), "completed"),
        3: "dead",
    }
    assert (tenants, calls) == (["a"], [([0, 2, 4], 3)])


def test_jobs_run_passes_batch_of_one(app: Celery, database: str) -> None:
    harness = Harness(app)

    @harness.job(name="credit_in_a_test", shared=False)
    def credit(session: Session, credits: Batch[Credit]) -> None:
        session.execute(text("CREATE TABLE seen AS SELECT :n AS n"), {"n": [one.account for one in credits]})

    db = Database(database)
    with db.engine.connect() as connection, Jobs(app, connection) as jobs:
        jobs.run(credit, Credit(7), job_id="one")
        assert connection.execute(text("SELECT n FROM seen")).scalar() == [7]
    db.dispose()


def test_batch_with_external_effects_is_rejected(app: Celery) -> None:
    with pytest.raises(SignatureError, match="cannot take a Batch"):

        @app.task(base=JobTask, effects="external", time_limit=3, lazy=False, shared=False)
        def charge(session: Session, credits: Batch[Credit]) -> None: ...


def test_no_job_starts_after_a_slow_failed_batch(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    # Each call of the handler appears to take an hour.
    monkeypatch.setattr(child_bundles, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 3600 * len(sizes)))

    def credit(session: Session, credits: Batch[Credit]) -> None:
        sizes.append(len(credits))
        raise ValueError

    Harness(app).job(name="credit_slowly", shared=False)(credit)
    assert (run("credit_slowly", range(3)), sizes) == ({}, [3])


def test_backoff_doubles_with_each_lock_conflict() -> None:
    backoff, periods = shared.Backoff(), []
    for sharing in (*[shared.Sharing.CONTENDED] * 7, shared.Sharing.WORKED):
        backoff.update(sharing)
        periods.append(backoff.seconds)
    assert periods == [0.5, 1, 2, 4, 8, 10, 10, 5]


def test_job_rerun_after_rollback_gets_unmodified_arguments(app: Celery) -> None:
    def credit(session: Session, credits: Batch[Any]) -> None:
        if [item.pop("account") for item in credits] != [1]:
            raise ValueError

    Harness(app).job(name="credit_and_modify", shared=False)(credit)
    assert run("credit_and_modify", [1, 1]) == {0: "completed", 1: "completed"}

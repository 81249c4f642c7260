"""Detection and repair after a failover, a move or a wiped broker."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery.bin.base import CLIContext
from click.testing import CliRunner
from sqlalchemy.orm import Session

from harness.db.errors import DatabaseUnavailable
from harness.ops.cli.main import harness as group
from harness.relay.loop import Relay
from tests.campaigns.failover.postgresql import configure
from tests.ops.checks.rig import CheckedApp, checked_app
from tests.rigs.publishing import assemble_relay, row_by_row
from tests.rigs.servers import run_sql
from tests.rigs.workers import ForkedWorker, State, client, until


@pytest.fixture
def service(database: str) -> Iterator[CheckedApp]:
    with checked_app(database, "memory://") as made:
        yield made


def enqueue(service: CheckedApp, job_id: str, **options: Any) -> None:
    with Session(service.harness.database.engine) as session, session.begin():
        service.harness.enqueue(session, service.app.tasks["pay"], account=1, job_id=job_id, **options)


def command(service: CheckedApp, *words: str) -> Any:
    context = CLIContext(app=service.app, no_color=True, workdir=None)
    return json.loads(CliRunner().invoke(group, [*words, "--json"], obj=context, catch_exceptions=False).stdout)


def build_relay(service: CheckedApp, sent: list[Any]) -> Relay:
    harness = service.harness
    return assemble_relay(harness.database, harness.store, "billing", row_by_row(sent.append), harness.events)


def test_reorder_advances_lagging_sequences(service: CheckedApp, database: str) -> None:
    enqueue(service, "copied")
    run_sql(database, "ALTER TABLE core.inbox ALTER id RESTART")
    assert command(service, "reorder")["sequences"] == ["inbox"]
    assert service.findings()["sequences"]["verdict"] == "broken"
    command(service, "reorder", "--yes")
    assert service.findings()["sequences"]["verdict"] == "ok"
    enqueue(service, "new")


def test_check_warns_until_a_standby_is_synchronous(own_database: str) -> None:
    with checked_app(own_database, "memory://") as service:
        assert service.findings()["asynchronous-standby"]["verdict"] == "ok"
        run_sql(own_database, "SELECT pg_create_physical_replication_slot('standby')")
        finding = service.findings()["asynchronous-standby"]
        assert (finding["verdict"], "SET synchronous_standby_names" in finding["do"]) == ("warning", True)
        configure(own_database, "synchronous_commit", "local")  # the slot has no standby to wait for
        configure(own_database, "synchronous_standby_names", "*")
        until(lambda: service.findings()["asynchronous-standby"]["verdict"] == "ok")


def test_resend_publishes_leased_rows_again_without_counting(service: CheckedApp) -> None:
    sent: list[Any] = []
    relay = build_relay(service, sent)
    enqueue(service, "first", ordering_key="key")
    enqueue(service, "second", ordering_key="key")
    enqueue(service, "later", delay=3600)
    relay.step()
    assert command(service, "inbox", "resend") == {"due": ["first"]}
    relay.step()
    assert [(row.job_id, row.dispatches, row.deliveries) for row in sent] == [("first", 1, 1)] * 2


def test_relay_releases_a_lease_whose_commit_was_not_confirmed(service: CheckedApp) -> None:
    def disconnect(name: str, job_id: str = "") -> None:
        if name == "lease committed":
            raise DatabaseUnavailable("connection lost")

    sent: list[Any] = []
    relay = build_relay(service, sent)
    enqueue(service, "a")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("harness.db.database.failpoint", disconnect)
        with pytest.raises(DatabaseUnavailable):
            relay.step()
    relay.step()
    assert [row.job_id for row in sent] == ["a"]


def test_relayed_message_without_a_row_runs_only_if_forwarded(database: str, redis_url: str, tmp_path: Path) -> None:
    state, worker = State(database), ForkedWorker(redis_url, database, tmp_path / "log", concurrency=1).start()
    try:
        with client(redis_url) as sender:
            for job_id, consumer, dispatch in (
                ("lost", "tests", 1),
                ("lost", "tests", 2),
                ("again", "tests", 2),
                ("forwarded", "shop", 1),
            ):
                marks = {
                    "harness_consumer": f"{consumer}/credit",
                    "harness_generation": 0,
                    "harness_dispatch": dispatch,
                }
                sender.send_task("credit", task_id=job_id, headers=marks)
        until(lambda: all(map(state.settled, ("lost", "again", "forwarded"))))
        assert [row.job_id for row in state.sql("SELECT job_id FROM ledger")] == ["forwarded"]
        assert [(row.reason, row.error_type) for row in state.letters()] == [("outcome_unknown", "InboxRowLost")] * 2
    finally:
        worker.end()
        state.close()

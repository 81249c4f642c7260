"""The CLI reports blocked keys, the transactions that hold them, and jobs restored from a dump."""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime

from harness.ops.checks import server
from harness.ops.checks.server import ServerFacts
from harness.outcomes.outcome import Dead
from tests.delivery.ordering.lane import BLOCKS, SERVICE, Lane
from tests.rigs.forked import celery
from tests.rigs.workers import ROOT


def command(lane: Lane, *arguments: str) -> tuple[int, str]:
    """Run a `harness` command for the lane's service, and return its exit code and output."""
    url = lane.database.url.render_as_string(hide_password=False)
    settings = {"BROKER_URL": "memory://", "HARNESS_DATABASE_URL": url, "TEST_SERVICE": SERVICE, "COLUMNS": "160"}
    done = celery(["-A", "tests.rigs.apps.standard", "harness", *arguments], os.environ | settings, ROOT)
    return done.returncode, done.stdout + done.stderr


def blocked(lane: Lane) -> int:
    lane.put("a", "b", "c")
    lane.relay()
    outcome = lane.run("a", spec=BLOCKS, fail=KeyError("no"))
    lane.relay()
    assert isinstance(outcome, Dead)
    return outcome.dead_letter_id


def test_blocked_keys_are_listed(lane: Lane) -> None:
    assert "no key is blocked" in command(lane, "inbox", "--blocked")[1]
    letter = blocked(lane)
    code, text = command(lane, "inbox", "--blocked")
    head, first, second, *_ = text.splitlines()
    assert (code, head.split()) == (0, ["dead", "letter", "since", "waiting", "key"])
    assert (first.split()[0], first.split()[-2:], second) == (
        str(letter),
        ["2", "k"],
        "    t a: permanent, pending_review",
    )
    text = command(lane, "inbox")[1]
    assert f"key k, blocked by dead letter {letter}" in text
    assert "waiting for its turn" in text
    assert "blocks" in command(lane, "dead-letters", "show", str(letter))[1]


def test_jobs_restored_from_another_server_are_reported(lane: Lane) -> None:
    assert command(lane, "reorder", "--yes")[0] == 3
    blocked(lane)
    for table in ("inbox", "order_places"):
        lane.all(f"UPDATE core.{table} SET sequence = sequence + 1000000000")
    assert inspect_server(lane).positions_ahead == 3
    code, text = command(lane, "reorder")
    assert (code, "3 positions of another server found; nothing was done" in text) == (0, True)
    assert "3 positions renumbered" in command(lane, "reorder", "--yes")[1]
    assert inspect_server(lane).positions_ahead == 0


def test_blocking_transaction_is_named(lane: Lane) -> None:
    with lane.transaction() as foreign:
        foreign.exec_driver_sql("SET LOCAL application_name = 'quarterly report'")
        pid = foreign.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()
        lane.put_on(foreign, "before")
        lane.put("a", "b")
        [key] = inspect_server(lane).held_keys
        assert (key.ordering_key, key.job_id, key.waiting) == ("k", "a", 2)
        text = command(lane, "inbox", "--blocked")[1]
        assert f"t a: waits for pid {pid}, user harness, quarterly report, idle in transaction, open for " in text
        [row] = json.loads(command(lane, "inbox", "--blocked", "--json")[1])
        assert (row["ordering_key"], row["dead_letter_id"], row["reason"]) == ("k", None, "open_transaction")
        [transaction] = row["transactions"]
        assert (transaction["pid"], transaction["application_name"]) == (pid, "quarterly report")
        assert transaction["open_for"] > 0
        assert datetime.fromisoformat(transaction["query_start"]) <= datetime.now(UTC)
        foreign.rollback()
    assert inspect_server(lane).held_keys == ()


def inspect_server(lane: Lane) -> ServerFacts:
    return server.read_server(lane.database, "core", SERVICE, thorough=True)

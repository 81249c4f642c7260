"""Erasing a tenant follows parent IDs to the tasks that have no tenant of their own."""

from dataclasses import replace
from uuid import UUID

import pytest

from harness.ops.erasing import erasure
from harness.store.monitoring.activity import Activity
from tests.features.history.sample import record, run
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import arrival, message

ERASE = ("erase", "--tenant", "acme", "--reason", "asked")


@pytest.fixture
def shell(place, monkeypatch):
    monkeypatch.setattr(erasure, "sleep", lambda _: None)
    made = Shell(place.url, history=True)
    yield made
    made.close()


def child(job_id, parent_id):
    sent = message(job_id)
    return replace(sent, headers=sent.headers | {"parent_id": parent_id, "root_id": "own"})


def test_descendants_are_erased_up_to_another_tenant(place, shell):
    tree = {"step": "own", "next": "step", "orphan": "unrecorded", "beyond": "foreign", "sibling": "cron"}
    runs = [run(job_id, 1, parent_id=parent, root_id="own") for job_id, parent in tree.items() if job_id != "sibling"]
    runs += [
        run("own", 3, tenant="acme"),
        run("own", 2, attempt=2),
        run("foreign", 2, tenant="b", parent_id="own", root_id="own"),
    ]
    runs += [run("cron", 40), run("sibling", 30, parent_id="cron", root_id="cron")]
    runs += [
        run("sent", 30, tenant="acme", parent_id="cron", root_id="cron"),
        run("last", 1, parent_id="sent", root_id="cron"),
    ]
    record(place.database, runs)
    assert shell.json(*ERASE)["runs"] == shell.json(*ERASE, "--yes")["runs"] == 7
    assert {each["job_id"] for each in shell.json("runs")} == {"foreign", "beyond", "cron", "sibling"}


def test_unfinished_descendants_are_listed_until_they_are_closed(place, shell):
    record(place.database, [run("own", 3, tenant="acme"), run("step", 2, parent_id="own", root_id="own")])
    letter_id = place.dead("failed", message=child("failed", "step"))
    with place.database.begin() as session:
        place.store.inbox.add(session, arrival("waits", message=child("waits", "own")), delay=60)
    for _ in range(2):  # the second time, their ancestors' runs are gone
        remains = shell.json(*ERASE, "--yes", "--unfinished", code=4)["remains"]
        assert [each.partition(",")[0] for each in remains] == [
            f"pay failed (open dead letter {letter_id})",
            "pay waits (waiting)",
        ]
    shell("dead-letters", "discard", letter_id, "--note", "asked")
    shell("erase", "--job-id", "waits", "--reason", "asked", "--yes", "--unfinished")
    assert shell.json(*ERASE, "--yes")["dead_letters"] == 1
    assert place.one("SELECT (SELECT count(*) FROM core.dead_letters) + count(*) FROM core.audit_messages") == 0
    shell("audit", "verify")


def test_replacement_is_erased_but_not_a_task_that_shares_a_chosen_id(place, shell):
    runs = []
    for job_id in (str(UUID(int=1)), "order-1"):
        runs += [run(job_id, 3, tenant="acme"), run(job_id, 2)._replace(task="other")]
    record(place.database, runs)
    shell(*ERASE, "--yes")
    assert [(each["job_id"], each["task"]) for each in shell.json("runs")] == [("order-1", "other")]


def test_tasks_in_a_workers_report_are_listed_and_erased_once_it_is_dead(place, shell):
    facts = {"task": "pay", "arguments": {"user_id": "dummy"}}
    tasks = [
        facts | {"job_id": "own", "tenant": "acme"},
        facts | {"job_id": "step", "parent_id": "own", "root_id": "own"},
        facts | {"job_id": "foreign", "tenant": "b"},
    ]
    status = {"run": "1", "name": "w", "completed": 0, "retried": 0, "running": [], "queues": {}}
    status["unfinished"] = {"scheduled": {"total": 3, "tasks": tasks}}
    with place.database.begin() as session:
        Activity("core").report(session, shell.harness.settings.service, status)
    remains = shell.json(*ERASE, "--yes", code=4)["remains"]
    assert [each.partition(")")[0] for each in remains] == ["pay step (scheduled on w", "pay own (scheduled on w"]
    place.run("UPDATE core.workers SET seen_at = now() - interval '1 h'")
    shell(*ERASE, "--yes")
    assert "dummy" not in str(place.one("SELECT status FROM core.workers"))

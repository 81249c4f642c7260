"""Erasing a tenant follows parent IDs to the tasks that have no tenant of their own."""

from dataclasses import replace

import pytest

from harness.ops.maintenance import history
from tests.features.history.test_storage import record, run
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import arrival, message

ERASE = ("erase", "--tenant", "acme", "--reason", "asked")


@pytest.fixture
def shell(place, monkeypatch):
    monkeypatch.setattr(history, "sleep", lambda _: None)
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

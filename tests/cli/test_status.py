"""`status`, `cancel`, the filters of `inbox`, and paced replays."""

from types import SimpleNamespace

import pytest

from harness.cli import paced_replay
from tests.console.test_jobs_page import add, add_to_outbox


def test_inbox_filters_and_explains_each_wait(place, shell):
    add(place, "retry", failure="transient", tenant="acme")
    add(place, "early", failure="not_ready")
    add(place, "later", task="ship")
    add_to_outbox(place, "mail-1")
    for options, expected in {
        "--state retrying": ["retry", "early"],
        "--state retrying --tenant acme": ["retry"],
        "--waits-for ready": ["early"],
        "--task ship --queue payments": ["later"],
        "--state stuck": ["mail-1"],
    }.items():
        assert [row["job_id"] for row in shell.json("inbox", *options.split())["jobs"]] == expected
    assert shell.json("inbox", "--limit", 1)["total"] == 4
    printed = shell("inbox").stdout
    assert ("not ready, again in" in printed, "in the outbox; relay error: NoRoute" in printed) == (True, True)
    assert "cannot be published" in shell("job", "mail-1").stdout
    assert "not to now" in shell("inbox", "--tenant", "acme", "now", "--task", "pay", code=2).stderr
    assert shell.json("status")["waiting"] == {"queued": 0, "retrying": 2, "scheduled": 1, "held": 0, "stuck": 1}
    assert "no worker is reporting" in shell("status").stdout


def test_cancel_reports_its_result(place, shell):
    place.wait("waiting")
    place.done("finished")
    assert shell.json("cancel", "waiting", "--note", "x")["result"] == "cancelled"
    assert shell.json("cancel", "finished", "--note", "x", code=4)["result"] == "too_late"
    for flags in ([], ["--terminate"]):
        shell("cancel", "nobody", "--note", "x", *flags, code=3)


def test_replay_of_several_is_listed_as_a_bulk_operation(place, shell):
    ids = [place.dead(job_id) for job_id in "ab"]
    shell("dead-letters", "replay", *ids, "--note", "the ledger is back")
    assert place.run("SELECT reason, total, state FROM core.bulk_acts") == [("the ledger is back", 2, "done")]


@pytest.mark.parametrize("interrupted", [False, True])
def test_paced_replay_stops_and_leaves_the_rest_open(place, shell, monkeypatch, interrupted):
    for number in range(5):
        place.dead(f"j{number}")

    def between_steps(seconds):
        if interrupted:
            raise KeyboardInterrupt
        place.run("DELETE FROM core.inbox")
        place.dead("j0")

    monkeypatch.setattr(paced_replay, "time", SimpleNamespace(sleep=between_steps))
    options = ("--task", "pay", "--yes", "--rate", 0.001, "--stop-after", 1)
    operation = shell.json("dead-letters", "replay", *options, code=4)["bulk"]
    assert (operation["state"], operation["waiting"]) == ("cancelled" if interrupted else "stopped", 4)


def test_paced_replay_needs_no_watch_process(place, shell):
    ids = [place.dead(job_id) for job_id in "abc"]
    assert "3 dead letters replayed: 0 succeeded" in shell("dead-letters", "replay", *ids, "--rate", 1000).stdout
    shell("dead-letters", "replay", *ids, "--rate", 1, "--to-queue", "other", code=2)

"""A command that changes records names the values that match nothing, and refuses those that a file has damaged."""

import pytest
from sqlalchemy import text

from tests.rigs.waiting_jobs import add, add_to_outbox

DAMAGED = ["b\r", "\ufeffb", "b\xa0", "b,", ",b", "b\u200b", "b\t"]
STEERING = [("inbox", "now"), ("inbox", "postpone", "--for", "2d")]
ERASE = ("erase", "--reason", "asked", "--unfinished", "--yes")


def count_audit_entries(place):
    with place.database.begin() as session:
        return session.scalar(text("SELECT count(*) FROM core.audit_log"))


@pytest.mark.parametrize("command", STEERING)
def test_damaged_id_stops_the_others(shell, place, command):
    for job_id in "ab":
        add(place, job_id, delay=3600)
    for damaged in DAMAGED:
        assert ascii(damaged) in shell(*command, "a", damaged, code=2).stderr
    assert count_audit_entries(place) == 0


@pytest.mark.parametrize("command", STEERING)
def test_exact_id_is_changed_and_an_unknown_one_is_named(shell, place, command):
    add(place, "b,", delay=3600)
    result = shell(*command, "b,", "typo")
    assert ("1 job" in result.stdout, result.stderr) == (True, "Nothing matches 'typo'.\n")


@pytest.mark.parametrize(
    "command",
    [
        (*ERASE, "--job-id"),
        (*ERASE, "--tenant"),
        ("inbox", "now", "--task"),
        ("inbox", "resend", "--queue"),
        ("inbox", "cancel", "--note", "x"),
        ("inbox", "cancel", "--note", "x", "--yes", "--tenant"),
        ("dead-letters", "replay", "--yes", "--job-id"),
        ("dead-letters", "discard", "--note", "x", "--yes", "--task"),
        ("resume",),
        ("limits", "reset", "mail"),
    ],
    ids=" ".join,
)
def test_damaged_value_is_refused(shell, place, command):
    for damaged in DAMAGED:
        assert ascii(damaged) in shell(*command, damaged, code=2).stderr
    assert count_audit_entries(place) == 0


def test_task_in_the_outbox_is_not_named_as_unknown(shell, place):
    add_to_outbox(place, "mail")
    assert shell("inbox", "now", "mail", "typo").stderr == "Nothing matches 'typo'.\n"


def test_damaged_argument_filter_is_refused(shell):
    assert "'name=b\\r'" in shell("dead-letters", "replay", "--yes", "--argument", "name=b\r", code=2).stderr


def test_erase_names_an_unknown_id_every_time(shell):
    for _ in range(2):
        assert shell(*ERASE, "--job-id", "typo").stderr == "Nothing matches 'typo'.\n"


def test_erase_accepts_an_exact_id_and_can_be_repeated(shell, place):
    add(place, "b,", delay=3600)
    assert "erased 1 dead letter" in shell(*ERASE, "--job-id", "b,").stdout
    assert shell(*ERASE, "--job-id", "b,").stderr == ""


def test_dead_letter_that_a_filter_leaves_out_is_named(shell, place):
    add(place, "a", delay=3600)
    [cancelled] = shell.json("inbox", "cancel", "a", "--note", "x")
    result = shell("dead-letters", "discard", cancelled["dead_letter_id"], 99, "--job-id", "a", "--note", "x", "--yes")
    assert result.stderr == "Nothing matches 99.\n"


def test_alerts_retry_names_an_unknown_id(shell):
    assert "Nothing matches 99." in shell("alerts", "retry", 99, code=3).stderr


def test_pause_warns_about_a_damaged_name(shell):
    assert "'acme\\r'" in shell("pause", "tenant:acme\r", "--reason", "x").stderr

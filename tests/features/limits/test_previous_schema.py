"""Limits and their erasure work before `migrate`, on the schema of the last release."""

import pytest

from harness import Limit
from harness.schema import migrations, revisions
from tests.features.limits.erasure import ERASE, ERASED, RATE, SLOT, mail, shell
from tests.features.limits.lines import record

__all__ = ["mail", "shell"]


@pytest.fixture
def database(database):
    migrations.downgrade(database, revision=revisions.OLDEST)
    return database


@pytest.fixture
def harness_app(shell):
    return shell.harness


def test_slots_are_enforced_and_passed_on(harness_app, harness_jobs):
    build = record(harness_app, Limit("builds", concurrency=1))
    with harness_jobs.running(build, ""):
        for label in "ab":
            build.delay(label)
        harness_jobs.drain()
        assert build.runs == []
    harness_jobs.advance(0)
    assert build.runs == ["a", "b"]


def test_rate_is_enforced(harness_app, harness_jobs):
    sync = record(harness_app, Limit("api", rate="6/m"))
    for label in "abc":
        sync.delay(label)
    assert [len(harness_jobs.advance(seconds)) for seconds in (0, 9, 1, 10)] == [1, 0, 1, 1]


def test_key_of_a_dead_letter_is_erased(shell, mail):
    _, send, search = mail(limits=[SLOT, RATE])
    send("a", "acme", ERASED, "fails")
    assert "limit_keys" in search(ERASED)
    assert shell.json(*ERASE, "--tenant", "acme")["remains"] == []
    assert search(ERASED) == set()


def test_key_that_cannot_be_traced_is_mentioned(shell, mail):
    _, send, search = mail(limits=[RATE])
    send("a", "acme", ERASED)
    [remains] = shell.json(*ERASE, "--tenant", "acme", code=4)["remains"]
    assert "before the tables were upgraded" in remains
    assert search(ERASED) == {"limit_keys"}


@pytest.mark.parametrize("limit", [SLOT, RATE], ids=["slot", "rate"])
def test_idle_key_is_erased(shell, mail, harness_jobs, limit):
    _, send, search = mail(limits=[limit])
    send("a", "acme", ERASED)
    harness_jobs.advance(2 * 86_400)
    assert shell.json(*ERASE, "--tenant", "acme")["remains"] == []
    assert search(ERASED) == set()

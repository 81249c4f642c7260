"""Erasing a job or a tenant removes the keys that were built from its arguments, or lists them."""

import pytest

from tests.features.limits.erasure import ERASE, ERASED, KEPT, RATE, SLOT, mail, shell

__all__ = ["mail", "shell"]


@pytest.fixture
def harness_app(shell):
    return shell.harness


@pytest.mark.slow
@pytest.mark.parametrize("subject", [("--job-id", "a"), ("--tenant", "acme")])
@pytest.mark.parametrize("end", ["succeeds", "fails", "holds"])
@pytest.mark.parametrize("limits", [[SLOT], [SLOT, RATE]], ids=["slot", "rate"])
def test_no_table_keeps_an_erased_key(shell, mail, subject, end, limits):
    _, send, search = mail(limits=limits, unique="{email}", lock="{email}", atomic=False)
    send("a", "acme", ERASED, end)
    send("b", "globex", KEPT, "holds")
    kept = search(KEPT)
    assert "limit_keys" in kept
    assert shell.json(*ERASE, *subject)["remains"] == []
    assert (search(ERASED), search(KEPT)) == (set(), kept)


def test_key_of_a_line_that_has_ended_is_erased(shell, mail, harness_jobs):
    job, send, search = mail(limits=[SLOT])
    with harness_jobs.running(job, ERASED):
        send("a", "acme", ERASED)
    harness_jobs.advance(0)
    assert search(ERASED) == {"limit_keys"}
    shell(*ERASE, "--tenant", "acme")
    assert search(ERASED) == set()


def test_key_that_another_job_waits_for_is_listed(shell, mail, harness_jobs):
    _, send, _ = mail(limits=[RATE])
    send("a", "acme", ERASED)
    send("b", "globex", ERASED)
    [remains] = shell.json(*ERASE, "--tenant", "acme", code=4)["remains"]
    assert f"'rate:{ERASED}', which other jobs are using" in remains
    assert harness_jobs.advance(60) == []


def test_override_is_listed(shell, mail):
    _, send, search = mail(limits=[SLOT])
    shell("limits", "set", "slot", ERASED, "--concurrency", 2, "--reason", "paid")
    send("a", "acme", ERASED, "fails")
    [remains] = shell.json(*ERASE, "--tenant", "acme", code=4)["remains"]
    assert f"'slot:{ERASED}', in audit entries" in remains
    assert search(ERASED) == {"audit_log", "limit_overrides"}

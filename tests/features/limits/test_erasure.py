"""Erasing a job or a tenant removes the keys that were built from its arguments, or lists them."""

from contextlib import closing
from types import SimpleNamespace

import pytest
from sqlalchemy import text

from harness import Limit, Permanent, RetryLater
from tests.ops.cli.conftest import Shell
from tests.ops.cli.test_erase import tables_with

SLOT, RATE = Limit("slot", key="{email}", concurrency=1), Limit("rate", key="{email}", rate="1/d")
ERASED, KEPT = "erased@example.test", "kept@example.test"
ERASE = ("erase", "--reason", "request 17", "--unfinished", "--yes")


@pytest.fixture
def shell(harness_database_url):
    with closing(Shell(harness_database_url)) as made:
        yield made


@pytest.fixture
def harness_app(shell):
    return shell.harness


@pytest.fixture
def mail(shell, harness_jobs, harness_session):
    """Return a function that defines a job, and returns one that sends it and one that searches every table."""
    place = SimpleNamespace(one=lambda query, **values: harness_session.scalar(text(query), values))

    def define(**options):
        @shell.harness.job(name="mail", shared=False, **options)
        def mail(email: str, end: str = "succeeds") -> None:
            if end != "succeeds":
                raise Permanent if end == "fails" else RetryLater(3600, hold=options["limits"][0])

        def send(job_id, tenant, *arguments):
            shell.harness.enqueue(harness_session, mail.s(*arguments), job_id=job_id, tenant=tenant)
            harness_jobs.advance(0)

        return mail, send, lambda value: tables_with(place, value)

    return define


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

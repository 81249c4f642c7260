"""Jobs whose limit keys contain an email address, and the command that erases it."""

from contextlib import closing
from types import SimpleNamespace

import pytest
from sqlalchemy import text

from harness import Limit, Permanent, RetryLater
from tests.ops.cli.conftest import Shell
from tests.rigs.personal_data import tables_with

SLOT, RATE = Limit("slot", key="{email}", concurrency=1), Limit("rate", key="{email}", rate="1/d")
ERASED, KEPT = "erased@example.test", "kept@example.test"
ERASE = ("erase", "--reason", "request 17", "--unfinished", "--yes")


@pytest.fixture
def shell(harness_database_url):
    with closing(Shell(harness_database_url)) as made:
        yield made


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

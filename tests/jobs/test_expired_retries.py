"""A retry does not run after the job's `expires`."""

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Job, NotReady
from tests.rigs.workers import until
from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "harness", "harness_app", "harness_database_url"]


@pytest.fixture
def run_past_expiry(harness, harness_jobs, harness_session):
    """Run a job that fails once, let it expire, and return it with the number of its calls."""

    def run(fail, **options):
        calls = []

        @harness.job(shared=False, bind=True, **options)
        def send_code(self, session: Session, job: Job) -> None:
            calls.append(job.attempt)
            if len(calls) == 1:
                until(lambda: session.scalar(text("SELECT clock_timestamp() > :at"), {"at": expires}))
                fail(self, session, job)

        expires = harness_session.scalar(text("SELECT clock_timestamp() + interval '6 s'"))  # for its first run
        send_code.apply_async(expires=expires)
        harness_jobs.drain()
        return send_code, calls

    return run


def throw(error):
    raise error


@pytest.mark.parametrize(
    ("error", "options"), [(OSError("no route"), {"on_expired": "drop"}), (NotReady("no route"), {})]
)
def test_expired_retry_leaves_its_last_error_and_can_be_replayed(
    run_past_expiry, harness, harness_jobs, error, options
):
    job, calls = run_past_expiry(lambda *_: throw(error), **options)
    [letter] = harness.dead_letters().list()
    assert (letter.reason, letter.error_message, calls) == ("expired", "no route", [1])
    harness.dead_letters().replay(letter.id)
    harness_jobs.drain()
    harness_jobs.assert_done(job)


@pytest.mark.parametrize(
    "fail",
    [
        lambda task, session, job: session.execute(text("DO $$ BEGIN RAISE deadlock_detected; END $$")),
        lambda task, session, job: job.checkpoint("half") or throw(OSError()),
        lambda task, session, job: task.retry(countdown=1, expires=3600),
        lambda task, session, job: task.retry(countdown=1, expires=None),
    ],
    ids=["deadlock", "checkpoint", "extended", "cleared"],
)
def test_job_that_must_go_on_runs_after_its_expiry(run_past_expiry, harness_jobs, fail):
    job, calls = run_past_expiry(fail)
    harness_jobs.assert_done(job)
    assert len(calls) == 2

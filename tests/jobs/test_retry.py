"""`self.retry()` in a job behaves as it does on Celery."""

import contextlib

import pytest
from celery.exceptions import MaxRetriesExceededError
from kombu import Exchange, Queue
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.outcomes.outcome import Completed, Dead, Deferred
from harness.testing.jobs import Jobs
from tests.jobs.tenant_tasks import TenantFirst, add_note


@pytest.fixture
def jobs(harness):
    harness.app.conf.task_always_eager = False
    harness.app.conf.task_queues = [Queue("celery"), Queue("slow", Exchange("work"), routing_key="work.slow")]
    with harness.database.engine.connect() as connection, Jobs(harness, connection) as jobs:
        yield jobs


def run_to_end(jobs, task, *args):
    task.delay(*args)
    return [ran.outcome for ran in jobs.drain()]


@pytest.mark.parametrize("exc", [None, OSError])
@pytest.mark.parametrize(
    ("options", "call", "attempts"), [({"max_retries": 2}, {}, 3), ({}, {"max_retries": 0}, 1), ({}, {}, 5)]
)
def test_handler_catches_the_final_error_and_commits(job, jobs, exc, options, call, attempts):
    expected = exc or MaxRetriesExceededError

    @job(bind=True, **options)
    def handler(self, session: Session):
        try:
            self.retry(exc=exc and exc(), **call)
        except expected:
            session.execute(text("INSERT INTO notes VALUES ('gave up')"))

    assert run_to_end(jobs, handler)[-1] == Completed(None, attempts)
    assert jobs.bind.scalar(text("SELECT key FROM notes")) == "gave up"


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (Exception,)}])
def test_error_after_the_last_retry_is_final(job, jobs, options):
    @job(bind=True, **options)
    def handler(self):
        try:
            self.retry(max_retries=1)
        except MaxRetriesExceededError:
            raise LookupError from None

    dead = run_to_end(jobs, handler)[-1]
    assert (dead.reason, dead.attempts, dead.failure.error_type) == ("exhausted", 2, "LookupError")


def test_swallowed_retry_still_retries(job, jobs):
    @job(bind=True)
    def handler(self):
        with contextlib.suppress(Exception):
            if not self.request.retries:
                self.retry(countdown=7)

    first, second = run_to_end(jobs, handler)
    assert (first.delay, second) == (7, Completed(None, 2))


@pytest.mark.parametrize("route", [{"queue": "slow"}, {"queue": Queue("slow")}, {"routing_key": "work.slow"}])
def test_options_are_stored_for_later_attempts(job, jobs, route):
    @job(bind=True)
    def handler(self, order: int):
        headers = {"reason": "busy", "id": "other", "harness_tenant": "other"}
        self.retry(kwargs={"order": order}, priority=3, headers=headers, time_limit=9, retry_backoff=True, **route)

    assert isinstance(jobs.run(handler, 7, job_id="mine"), Deferred)
    [row] = [rows.row for rows in jobs.rows()]
    assert (row.message.queue, row.priority, row.message.properties["priority"]) == ("slow", 3, 3)
    headers = [row.message.headers.get(name) for name in ("reason", "id", "harness_tenant", "timelimit")]
    assert headers == ["busy", "mine", None, [9, None]]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"args": [8]}, "cannot change a job's arguments"),
        ({"task_id": "other"}, "cannot change a job's task_id"),
        ({"priority": "high"}, "0 to 255"),
        ({"queue": "a\0"}, "a queue or its name"),
        ({"routing_key": "nowhere"}, "Pass queue="),
    ],
)
def test_unusable_option_creates_a_dead_letter(job, jobs, options, message):
    @job(bind=True)
    def handler(self, order: int):
        self.retry(**options)

    [dead] = run_to_end(jobs, handler, 7)
    assert isinstance(dead, Dead)
    assert message in dead.failure.message


def test_invalid_payload_behind_a_base_class_is_not_retried(job, jobs):
    @job(base=TenantFirst, autoretry_for=(Exception,))
    def handler(order: int):
        pass

    assert jobs.run(handler, 7, typo=1).reason == "invalid_payload"


def test_failed_flush_does_not_repeat_an_external_call(job, jobs):
    @job(effects="external", time_limit=30, autoretry_for=(Exception,))
    def handler(session: Session):
        session.execute(text("INSERT INTO notes VALUES ('a')"))
        add_note(session, "a")

    assert jobs.run(handler).reason == "outcome_unknown"

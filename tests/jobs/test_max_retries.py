"""Celery's `max_retries` and tenacity's strategies, as people first write them."""

from dataclasses import asdict

import httpx2
import pytest
from celery.exceptions import Reject, SoftTimeLimitExceeded
from sqlalchemy import text
from sqlalchemy.orm import Session
from tenacity import stop_after_attempt

from harness import ConfigError, JobTask, NotReady, Policy, RetryLater, UsageError
from harness.testing import delays
from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "harness", "harness_app", "harness_database_url"]

FOUR = Policy(stop=stop_after_attempt(4), reason="test")


def do_nothing(task=None): ...


class Careful(JobTask):
    max_retries = 1


class Retrying(JobTask):
    autoretry_for = (OSError,)


@pytest.fixture
def count_attempts(harness, harness_jobs):
    def count(error, **options):
        @harness.job(shared=False, **options)
        def fails(task=None):
            raise error()

        fails.delay()
        harness_jobs.drain()
        return harness_jobs.assert_dead(fails).attempts

    return count


@pytest.mark.parametrize(
    ("options", "attempts"),
    [
        ({"max_retries": 0}, 1),
        ({"max_retries": 2}, 3),
        ({"max_retries": 3}, 4),
        ({"max_retries": 7}, 8),
        ({"max_retries": 2, "atomic": False}, 3),
        ({"max_retries": 2, "retry": ()}, 1),
        ({"max_retries": 0, "bind": True}, 1),
        ({"max_retries": 0, "autoretry_for": (OSError,)}, 1),
        ({"max_retries": 0, "autoretry_for": (KeyError,), "retry_kwargs": {"max_retries": 2}}, 3),
        ({"max_retries": 2, "bind": True}, 5),
        ({"max_retries": 2, "autoretry_for": (OSError,)}, 5),
        ({"max_retries": 2, "base": Retrying}, 5),
        ({"max_retries": 3, "policy": FOUR}, 4),
        ({"max_retries": 0, "policy": FOUR, "bind": True}, 4),
        ({"max_retries": 1, "policy": Policy(not_ready_deadline=60)}, 2),
        ({"max_retries": None, "bind": True}, 5),
        ({"base": Careful}, 2),
        ({"base": Careful, "max_retries": 2}, 3),
        ({"base": Careful, "policy": FOUR}, 4),
    ],
    ids=lambda value: (
        " ".join(f"{k}={v}" if k == "max_retries" else k for k, v in value.items()) if isinstance(value, dict) else None
    ),
)
def test_max_retries_limits_errors_where_it_can_mean_nothing_else(count_attempts, options, attempts):
    assert count_attempts(KeyError, **options) == attempts


@pytest.mark.parametrize("error", [SoftTimeLimitExceeded, lambda: RetryLater(1), lambda: Reject(requeue=True)])
def test_max_retries_leaves_time_limits_and_explicit_retries_alone(count_attempts, error):
    assert count_attempts(error, max_retries=0) == 5


def test_max_retries_leaves_deadlocks_alone(harness, harness_jobs):
    @harness.job(shared=False, max_retries=0)
    def transfer(session: Session):
        session.execute(text("DO $$ BEGIN RAISE deadlock_detected; END $$"))

    transfer.delay()
    harness_jobs.drain()
    harness_jobs.assert_dead(transfer, attempts=5)


def test_policy_of_the_queue_overrides_max_retries(app, harness):
    app.conf.harness_policies = {"slow": FOUR}
    job = harness.job(name="job", shared=False, max_retries=1)(do_nothing)
    assert (len(delays(job)), len(delays(job, queue="slow"))) == (1, 3)


@pytest.mark.parametrize(
    ("options", "retries"),
    [({}, 1), ({"max_retries": 1}, 1), ({"base": Careful}, 1), ({"max_retries": 2, "bind": True}, 4)],
)
def test_annotation_applies(app, harness, options, retries):
    app.conf.task_annotations = {"*": {"max_retries": 1}}
    assert len(delays(harness.job(name="job", shared=False, **options)(do_nothing))) == retries


@pytest.mark.parametrize(
    ("annotated", "options", "problem"),
    [
        ({"max_retries": 10}, {"max_retries": 0}, "task_annotations replaces its max_retries=0 with 10"),
        ({"max_retries": 10}, {"max_retries": 0, "bind": True}, "task_annotations replaces"),
        ({"max_retries": 10}, {"policy": FOUR}, "in task_annotations contradicts the stop="),
        ({}, {"max_retries": 0, "policy": FOUR}, "in its decorator contradicts the stop="),
        ({}, {"max_retries": -1}, "must be a whole number"),
        ({}, {"max_retries": "3"}, "must be a whole number"),
    ],
)
def test_max_retries_that_cannot_apply_is_refused(app, harness, annotated, options, problem):
    app.conf.task_annotations = {"*": annotated}
    with pytest.raises(UsageError, match=problem):
        delays(harness.job(name="job", shared=False, **options)(do_nothing))


@pytest.mark.parametrize("retries", [500, None])
def test_retries_that_would_outlast_the_fence_are_refused(harness, retries):
    def define(name, **options):
        return harness.job(name=name, shared=False, max_retries=retries, **options)(do_nothing)

    assert len(delays(define("kept", remember="forever"), most=600)) == (retries or 600)
    with pytest.raises(ConfigError, match="keep the ID longer with remember="):
        delays(define("pruned"))


def test_eager_retry_names_the_way_to_test_it(app, harness, caplog):
    app.conf.update(task_always_eager=True, broker_url="memory://")
    runs = []

    @harness.job(shared=False, bind=True)
    def fetch(self, retries: bool):
        runs.append(retries)
        raise self.retry(exc=OSError()) if retries else OSError()

    assert fetch.delay(False).failed()
    assert "harness_jobs.drain()" not in caplog.text
    assert fetch.delay(True).failed()
    assert "harness_jobs.drain()" in caplog.text
    assert runs == [False, True]


def read_retry_after(state):
    return float(state.outcome.exception().response.headers["Retry-After"])


def test_wait_gets_the_handlers_exception(harness, harness_jobs, caplog):
    policy = Policy(wait=read_retry_after, reason="the provider says when")

    @harness.job(shared=False, policy=policy)
    def fetch(headers: dict):
        httpx2.Response(429, headers=headers, request=httpx2.Request("GET", "http://127.0.0.1/")).raise_for_status()

    assert asdict(harness_jobs.run(fetch, {"Retry-After": "6"}))["delay"] == 6
    assert policy.tries == 5, "the worker's startup check has no exception to offer"
    assert "Policy" not in caplog.text
    assert 30 <= harness_jobs.run(fetch, {}).delay <= 60
    assert "Policy: wait= raised KeyError" in caplog.text


def test_wait_gets_the_member_of_a_group():
    policy = Policy(wait=lambda state: state.outcome.exception().errno, reason="test")
    assert delays(policy, ExceptionGroup("in a TaskGroup", [NotReady(), OSError(6, "busy")])) == [6] * 4


def test_wait_gets_the_member_of_a_nested_group():
    policy = Policy(wait=lambda state: state.outcome.exception().errno, reason="test")
    inner = ExceptionGroup("inner", [NotReady(), OSError(6, "busy")])
    assert delays(policy, ExceptionGroup("outer", [NotReady(), inner])) == [6] * 4

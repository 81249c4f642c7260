"""Options that have no effect are reported, and an application's own attributes are not."""

import pytest
import tenacity
from celery import Celery, Task

from harness import Harness, Limit, Policy, Unique, backoff
from harness.jobs.options.option import warn_once
from harness.ops.checks.facts import Facts
from harness.ops.checks.jobs import ignored_options
from harness.ops.checks.run import run_check


class HasAttributes(Task):
    timeout = status = None
    limits = ()


def find(is_job, **options):
    def handler(document: int) -> None: ...

    with Celery("shop", broker="memory://", set_as_current=False) as app:
        harness = Harness(app, database_url="postgresql://127.0.0.1:1/unused")
        (harness.job if is_job else app.task)(name="subject", shared=False, **options)(handler)
        findings = run_check(ignored_options, Facts(harness, harness.settings))
    return [finding.what for finding in findings if "subject" in finding.what or finding.crashed]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("unique", "{document}"),
        ("unique", Unique("{document}")),
        ("unique", True),
        ("limits", [Limit("mail", concurrency=1)]),
        ("status", True),
        ("lock", "{document}"),
        ("atomic", False),
        ("retry", ()),
    ],
)
def test_job_option_on_a_plain_task_is_reported(name, value):
    assert find(False, **{name: value}) == [f"The plain task subject has {name}=."]


@pytest.mark.parametrize(
    "options", [{"status": "beta"}, {"status": True, "base": HasAttributes}, {"time_limit": 5}, {"timeout": 5}]
)
def test_own_attribute_of_a_plain_task_is_not_reported(options):
    assert find(False, **options) == []


def test_limit_is_reported_although_the_base_class_reads_that_name():
    assert find(False, base=HasAttributes, limits=[Limit("mail", concurrency=1)])


def test_foreign_option_on_a_job_is_reported_unless_its_base_class_defines_it():
    assert find(True, retries=3, timeout=5) == ["Job subject has retries=3.", "Job subject has timeout=5."]
    assert find(True, retries=3, timeout=5, base=HasAttributes) == ["Job subject has retries=3."]


@pytest.mark.parametrize(
    ("name", "value"),
    [("max_attempts", 1), ("tries", 1), ("retry_delay", 5), ("queue_name", "billing"), ("idempotency_key", "{id}")],
)
def test_option_of_another_job_queue_is_reported(name, value):
    assert find(True, **{name: value}) == [f"Job subject has {name}={value!r}."]


@pytest.mark.parametrize(
    ("options", "attempts", "longest"),
    [
        ({"max_retries": 2, "default_retry_delay": 600}, 3, 1200),
        ({"default_retry_delay": 0}, 5, 0),
        ({"max_retries": 1, "retry_backoff": 600}, 2, 1200),
        ({"bind": True, "retry_backoff": True, "retry_backoff_max": 2}, 5, 8),
        ({"retry_kwargs": {"countdown": 7}}, 5, 28),
        ({"retry_kwargs": {"max_retries": 10, "countdown": 5}}, 11, 50),
        ({"max_retries": 1, "retry_kwargs": {"max_retries": 3, "countdown": 5}}, 4, 15),
        ({"max_retries": 1, "retry_kwargs": {"max_retries": None, "countdown": 5}}, 2, 5),
    ],
)
def test_ignored_delay_is_reported_with_the_policy_to_write(caplog, options, attempts, longest):
    warn_once.cache_clear()
    [warning] = find(True, **options)
    assert caplog.messages == [warning]
    assert "with a longer remember=" in warning
    policy = eval(warning.partition("policy=")[2], {"Policy": Policy, "backoff": backoff, "tenacity": tenacity})
    assert (policy.tries, policy.longest_window()) == (attempts, longest)
    assert find(True, policy=policy) == []


class Patient(Task):
    default_retry_delay = 600


@pytest.mark.parametrize(
    "options",
    [
        {"bind": True, "default_retry_delay": 600},
        {"autoretry_for": (OSError,), "retry_backoff": 600, "default_retry_delay": 600},
        {"retry_backoff": False},
        {"base": Patient},
        {"retry_backoff": True, "retry": ()},
        {"retry_backoff": True, "retry": (), "atomic": False, "max_retries": 3},
        {"retry_backoff": True, "retry": (), "bind": True},
    ],
)
def test_delay_that_may_apply_or_is_inherited_is_not_reported(caplog, options):
    warn_once.cache_clear()
    assert find(True, **options) == []
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("options", "fix"),
    [({"retry": (OSError,)}, "policy=Policy("), ({"retry": (), "bind": True, "max_retries": 3}, "Pass countdown=")],
)
def test_backoff_of_a_job_that_can_retry_is_reported(options, fix):
    [warning] = find(True, retry_backoff=True, **options)
    assert fix in warning

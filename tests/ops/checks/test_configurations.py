"""Both `harness check` and a starting worker report each broken configuration."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import tenacity
from celery import chord
from kombu import Exchange, Queue

from harness import JobTask, Policy
from harness.ops.checks.finding import AtStartup
from harness.ops.checks.run import CHECKS
from harness.worker.request import JobRequest
from tests.ops.checks.rig import checked_app, named, start

NOWHERE = {"amqp": "amqp://guest:secret@127.0.0.1:1//", "redis": "redis://127.0.0.1:1/0", "memory": "memory://"}
NO_CONFIRMS = {"confirm_publish": False}


def queue(**options: Any) -> dict[str, Any]:
    return {"task_queues": [Queue("billing", Exchange("billing"), **options)]}


def job(**options: Any) -> Callable[[Any], Any]:
    def add(harness: Any) -> None:
        @harness.job(name="other", shared=False, **options)
        def other() -> None: ...

    return add


def plain(**options: Any) -> Callable[[Any], Any]:
    def other() -> None: ...

    return lambda harness: harness.app.task(name="other", shared=False, **options)(other)


def makes_a_chord(harness: Any) -> None:
    """Put a `chord(…)` call in a project module, which the chord-backend check searches for."""
    chord([harness.app.signature("pay")])


def decorated_twice(harness: Any) -> None:
    """`@app.task` above `@harness.job`."""

    def inner() -> None: ...

    harness.app.task(name="outer", shared=False)(harness.job(name="inner", shared=False)(inner))


def refused(harness: Any) -> None:
    """Define an invalid job, which fails only when the app is finalized."""

    def other() -> None: ...

    harness.app.task(name="other", base=JobTask, shared=False, time_limit=30, soft_time_limit=40)(other)


async def never_awaited(*args: Any, **kwargs: Any) -> None: ...


def async_plain_task(harness: Any) -> None:
    harness.app.task(name="other", shared=False)(never_awaited)


class OwnRequest(JobRequest):
    """An application's custom request class."""


DAYS = Policy(wait=tenacity.wait_fixed(3 * 86_400), reason="test")
#: The check's name, its result, the broker, settings, jobs and a fragment of the message.
CASES: list[tuple[str, str, str, dict[str, Any], Callable[[Any], Any] | None, str]] = [
    ("celery-settings", "warning", "memory", {"task_time_limt": 5}, None, "mean task_time_limit?"),
    ("broker-support", "broken", "memory", {"broker_write_url": "harness://"}, None, "for both or for neither"),
    ("job-options", "broken", "memory", {}, refused, "Job other: the soft time limit (40 s"),
    ("ignored-options", "warning", "memory", {}, plain(status=True), "The plain task other has status="),
    ("ignored-options", "warning", "memory", {}, job(retries=3), "Job other has retries=3"),
    ("swallowed-errors", "warning", "memory", {"harness_track_swallowed": ["p*"]}, None, "selects pay, which is a job"),
    ("same-consumer", "broken", "memory", {}, job(consumer="pay"), "other and pay share the consumer 'billing/pay'"),
    (
        "job-classes",
        "broken",
        "memory",
        {},
        job(Request="celery.worker.request:Request"),
        "Job other has the request class",
    ),
    (
        "job-classes",
        "broken",
        "memory",
        {},
        job(Strategy="celery.worker.strategy:default"),
        "Job other has the strategy",
    ),
    ("job-classes", "broken", "memory", {}, decorated_twice, "The task outer wraps the job inner"),
    (
        "consumer-class",
        "broken",
        "memory",
        {"worker_consumer": "tests.ops.checks.test_configurations:queue"},
        None,
        "worker_consumer",
    ),
    ("fence-ttl", "broken", "memory", {}, job(policy=DAYS), "job other can last 12 days"),
    ("fence-ttl", "broken", "memory", {}, job(policy=DAYS, remember=864_000), "kept for 10 days, 0:00:00 (remember="),
    ("unprotected-writes", "warning", "memory", {}, job(), "This job takes no Session: other."),
    ("not-awaited", "warning", "memory", {}, async_plain_task, "The plain task other is an async function"),
    ("acks-late", "corrected", "memory", {}, job(acks_late=False), "Job other is defined with acks_late=False"),
    ("acks-late", "corrected", "memory", {}, job(reject_on_worker_lost=False), "reject_on_worker_lost=False"),
    ("acks-on-failure", "corrected", "memory", {"task_acks_on_failure_or_timeout": False}, None, "is False"),
    ("acks-on-failure", "corrected", "memory", {}, job(acks_on_failure_or_timeout=False), "Job other has"),
    ("always-eager", "broken", "memory", {"task_always_eager": True}, None, "is on"),
    ("external-queues", "warning", "memory", {"harness_external_queues": ["billing"]}, None, "queue 'billing'"),
    ("accept-content", "warning", "memory", {"accept_content": ["json", "pickle"]}, None, "accept pickle"),
    (
        "accept-content",
        "warning",
        "memory",
        {"accept_content": ["application/x-python-serialize"]},
        None,
        "accept pickle",
    ),
    ("accept-content", "warning", "memory", {"accept_content": ["json", "yaml"]}, None, "accept yaml"),
    ("pool", "broken", "memory", {"worker_pool": "gevent"}, None, "The pool is gevent"),
    ("pool", "warning", "memory", {"worker_pool": "solo"}, None, "The pool is solo"),
    ("pool", "warning", "memory", {"worker_pool": "threads"}, None, "The pool is threads"),
    ("pool", "broken", "memory", {"worker_pool": "threads"}, job(effects="external", time_limit=30), "effects: other"),
    (
        "pool",
        "broken",
        "memory",
        {"worker_pool": "solo"},
        job(effects="external", time_limit=30),
        "solo, and there are jobs",
    ),
    (
        "job-classes",
        "warning",
        "memory",
        {},
        job(effects="external", time_limit=30, Request="tests.ops.checks.test_configurations:OwnRequest"),
        "Job other has",
    ),
    ("beat-tasks", "warning", "memory", {"harness_prune_every": None}, None, "harness_prune_every is None"),
    (
        "beat-tasks",
        "warning",
        "memory",
        {"harness_replay_every": None},
        job(can_replay=lambda session, given: True),
        "other",
    ),
    ("chord-backend", "warning", "memory", {"result_backend": "redis://127.0.0.1:1/0"}, makes_a_chord, "is Redis"),
    ("chord-backend", "warning", "memory", {"result_backend": "cache+memory://"}, None, "job twice"),
    ("time-limit", "warning", "memory", {"task_time_limit": None, "task_soft_time_limit": None}, None, "pay"),
    ("time-limit", "warning", "memory", {}, job(soft_time_limit=300), "other (soft 300 s, hard 300 s)"),
    ("time-limit", "warning", "memory", {}, job(time_limit=30), "other (soft 240 s, hard 30 s)"),
    ("prefetch", "warning", "memory", {"worker_prefetch_multiplier": 0}, None, "is 0"),
    ("prefetch", "warning", "redis", {"worker_prefetch_multiplier": 4}, None, "timeout of 600 s"),
    (
        "cancel-on-connection-loss",
        "warning",
        "memory",
        {"worker_cancel_long_running_tasks_on_connection_loss": True},
        None,
        "on",
    ),
    (
        "visibility-timeout",
        "warning",
        "redis",
        {"broker_transport_options": {"visibility_timeout": 300}},
        None,
        "pay (300 s)",
    ),
    ("visibility-timeout", "warning", "redis", {}, job(time_limit=900), "other (900 s)"),
    ("broker-transport", "warning", "memory", {}, None, "'memory'"),
    ("broker", "broken", "amqp", {}, None, "cannot be reached"),
    ("broker", "broken", "redis", {}, None, "cannot be reached"),
    ("no-ack", "broken", "redis", {"broker_transport_options": {"ack_emulation": False}}, None, "ack_emulation is off"),
    (
        "publisher-confirms",
        "warning",
        "amqp",
        {"broker_transport_options": NO_CONFIRMS},
        None,
        "confirm_publish is off",
    ),
    ("queue-durable", "broken", "amqp", {"task_default_delivery_mode": "transient"}, None, "'transient'"),
    (
        "queue-durable",
        "broken",
        "amqp",
        {"task_queues": [Queue("q", Exchange("q", delivery_mode=1))]},
        None,
        "queue 'q'",
    ),
    ("queue-durable", "broken", "amqp", queue(durable=False), None, "not durable"),
    ("queue-durable", "broken", "amqp", queue(auto_delete=True), None, "auto-deleted"),
    ("no-ack", "broken", "amqp", queue(no_ack=True), None, "has no_ack"),
    ("queue-drops", "broken", "amqp", queue(message_ttl=60), None, "x-message-ttl = 60000"),
    ("queue-drops", "broken", "amqp", queue(max_length=10), None, "x-max-length = 10"),
    ("queue-drops", "broken", "amqp", queue(expires=60), None, "x-expires"),
    (
        "queue-dead-letter-exchange",
        "warning",
        "amqp",
        queue(message_ttl=60, queue_arguments={"x-dead-letter-exchange": "graves"}),
        None,
        "'graves'",
    ),
    (
        "delivery-limit",
        "broken",
        "amqp",
        queue(queue_arguments={"x-queue-type": "quorum", "x-delivery-limit": 20}),
        None,
        "outage of 300 min",
    ),
    ("default-queue", "warning", "memory", {"task_default_queue": "celery"}, None, "'celery'"),
]


@pytest.mark.parametrize(
    ("name", "verdict", "broker", "conf", "jobs", "fragment"),
    CASES,
    ids=[f"{i}-{case[0]}" for i, case in enumerate(CASES)],
)
def test_misconfiguration_is_reported(
    name: str,
    verdict: str,
    broker: str,
    conf: dict[str, Any],
    jobs: Callable[[Any], Any] | None,
    fragment: str,
    sound_database: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    with checked_app(sound_database, NOWHERE[broker], conf, jobs) as checked:
        report = checked.report()
        found = [row for row in report["findings"] if row["name"] == name and fragment in row["what"]]
        assert [row["verdict"] for row in found] == [verdict], report
        assert found[0]["means"]
        assert found[0]["do"]
        assert "secret" not in str(report)
        if verdict == "broken":
            assert report["code"] == 1

        refused, lines = start(checked, caplog)
        refuses = verdict == "broken" and CHECKS[name].start is AtStartup.exits
        assert any(fragment in line for line in named(refused.splitlines(), name)) == refuses
        logs = CHECKS[name].start is not AtStartup.skipped and not refuses
        assert any(fragment in line for line in named(lines, name)) == logs


@pytest.mark.parametrize("broker", ["redis", "amqp"])
def test_valid_configuration_passes(broker: str, sound_database: str, caplog: pytest.LogCaptureFixture) -> None:
    with checked_app(sound_database, NOWHERE[broker]) as healthy:
        refused, lines = start(healthy, caplog)
        assert (refused, [line.partition(":")[0] for line in lines]) == ("", ["fsync"])


@pytest.mark.parametrize(
    ("name", "broker", "conf"),
    [
        ("queue-drops", "amqp", queue(max_length=10, queue_arguments={"x-overflow": "reject-publish"})),
        ("delivery-limit", "amqp", queue(queue_arguments={"x-queue-type": "quorum", "x-delivery-limit": -1})),
        ("delivery-limit", "amqp", queue(queue_arguments={"x-queue-type": "quorum", "x-delivery-limit": 5000})),
        ("celery-settings", "memory", {"task_of_mine": 1, "worker_names": ["a"]}),
        ("publisher-confirms", "redis", {"broker_transport_options": NO_CONFIRMS}),
        ("publisher-confirms", "amqp", {"broker_transport_options": {}}),
        ("beat-tasks", "memory", {"harness_replay_every": None}),
    ],
)
def test_harmless_setting_is_not_reported(name: str, broker: str, conf: dict[str, Any], sound_database: str) -> None:
    with checked_app(sound_database, NOWHERE[broker], conf) as healthy:
        assert healthy.findings()[name]["verdict"] == "ok"


def test_jobs_without_a_session_share_one_line(sound_database: str, caplog: pytest.LogCaptureFixture) -> None:
    def nothing() -> None: ...

    def jobs(harness: Any) -> None:
        external = {"effects": "external", "time_limit": 30}
        for name, options in {"other": {}, "mail": {}, "charge": external, "warm": {"effects": "none"}}.items():
            harness.job(name=name, shared=False, **options)(nothing)

    with checked_app(sound_database, "memory://", {}, jobs) as checked:
        [line] = named(start(checked, caplog)[1], "unprotected-writes")
        assert "These jobs take no Session: mail, other. " in line


def test_worker_startup_enables_acks_late(sound_database: str, caplog: pytest.LogCaptureFixture) -> None:
    with checked_app(sound_database, "memory://", {}, job(acks_late=False, reject_on_worker_lost=False)) as checked:
        task = checked.app.tasks["other"]
        start(checked, caplog)
        assert (task.acks_late, task.reject_on_worker_lost) == (True, True)
        _, lines = start(checked, caplog)
        assert named(lines, "acks-late") == []


def test_startup_reports_all_broken_checks_together(sound_database: str, caplog: pytest.LogCaptureFixture) -> None:
    with checked_app(sound_database, NOWHERE["amqp"], {"task_always_eager": True, **queue(no_ack=True)}) as checked:
        refused, _ = start(checked, caplog)
        assert [line.partition(":")[0] for line in refused.splitlines()] == ["always-eager", "no-ack"]


def test_every_check_of_the_configuration_has_a_case() -> None:
    elsewhere = {"settings", "service", "database", "private-names", "alembic-autogenerate"}  # tested separately
    elsewhere |= {"sessions-function", "once-databases", "database-product"}
    names = {check.name for check in CHECKS.values() if check.part == "configuration"}
    assert names - elsewhere == {case[0] for case in CASES}

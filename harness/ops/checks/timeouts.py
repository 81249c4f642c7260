"""Checks of job time limits and broker timeouts."""

from collections.abc import Iterable, Iterator
from typing import Any

from kombu import Connection

from harness.ops.checks.facts import Facts, QueueFacts
from harness.ops.checks.finding import NOTE, Diagnosis, Observation, Severity, check
from harness.worker.prefetch import has_single_consumer

#: kombu's defaults, in seconds.
VISIBILITY_TIMEOUTS = {"redis": 3600.0, "sqs": 1800.0}
#: RabbitMQ's default (consumer_timeout), in seconds.
CONSUMER_TIMEOUT = 1800.0
_MAX_LISTED = 5


@check(
    "`task_time_limit`, `task_soft_time_limit`, `time_limit=` and `soft_time_limit=` of a job",
    Diagnosis(
        Severity.warning,
        means="A hung job holds its fence, connection and process indefinitely, and leaves no dead letter.",
        do="Set task_time_limit, and time_limit= for a job that needs longer.",
    ),
    SOFT := Diagnosis(
        Severity.warning,
        means="The soft limit is ignored, because the process would be killed first.",
        do="Give each of them a soft_time_limit= below its hard limit.",
    ),
)
def time_limit(facts: Facts) -> Iterator[Observation]:
    if without := [task.name for task in facts.jobs() if facts.hard_limit(task) is None and task.spec.atomic]:
        yield f"No hard time limit: {_format_names(without)}."
    late = [
        f"{task.name} (soft {soft:g} s, hard {hard:g} s)"
        for task in facts.jobs()
        if (soft := facts.soft_limit(task)) and (hard := facts.hard_limit(task)) and soft >= hard
    ]
    if late:
        yield SOFT, f"The soft time limit is not below the hard one: {_format_names(late)}."


@check(
    "`broker_transport_options['visibility_timeout']` (Redis, SQS), an SQS queue's `VisibilityTimeout`",
    Diagnosis(
        Severity.warning,
        means="The broker redelivers a job that is still running. The fence stops the copy, but it counts as a "
        "delivery and occupies a process.",
        do="Set visibility_timeout above the longest hard time limit. For an existing SQS queue, change the queue's "
        "own VisibilityTimeout instead.",
    ),
)
def visibility_timeout(facts: Facts) -> Iterator[Observation]:
    for name, seconds in facts.visibility_timeouts.items():
        if jobs := _format_jobs_exceeding(facts, seconds):
            yield f"The SQS queue {name!r} redelivers after {seconds:g} s, but jobs may take longer: {jobs}."
    if all(queue.name in facts.visibility_timeouts for queue in facts.queues()):
        return
    timeout = get_redelivery_timeout(facts)
    if facts.transport in VISIBILITY_TIMEOUTS and (jobs := _format_jobs_exceeding(facts, timeout)):
        yield f"The broker redelivers after {timeout:g} s, but jobs may take longer: {jobs}."


@check(
    "`worker_prefetch_multiplier`",
    Diagnosis(
        Severity.warning,
        means="Prefetched jobs wait behind a slow one while other workers are idle, and may be redelivered.",
        do="Set worker_prefetch_multiplier = 1.",
    ),
)
def prefetch(facts: Facts) -> Iterator[Observation]:
    if facts.conf.get("worker_disable_prefetch"):
        return
    if facts.prefetch == 0:
        yield "worker_prefetch_multiplier is 0: one worker takes the whole queue."
        return
    timeout = get_redelivery_timeout(facts)
    longest = max(facts.hard_limits().values(), default=0.0)
    if facts.prefetch > 1 and longest * facts.prefetch >= timeout > longest:
        yield (
            f"worker_prefetch_multiplier is {facts.prefetch} and a job may take {longest:g} s. Prefetched jobs may "
            f"wait longer than the broker's redelivery timeout of {timeout:g} s."
        )


@check(
    "RabbitMQ 4 or a quorum queue, `x-single-active-consumer`",
    Diagnosis(
        Severity.warning,
        means="The prefetch count of its consumer cannot rise. Plain tasks that wait for an ETA or a rate limit can "
        "fill it, and the worker then takes nothing else from that queue.",
        do="Raise worker_prefetch_multiplier above the number of such tasks, or route them to another queue.",
    ),
    part="rabbitmq",
)
def fixed_prefetch(facts: Facts) -> Iterator[Observation]:
    assert facts.rabbitmq is not None
    queues = facts.queues()
    if not facts.prefetch or (facts.rabbitmq.version < (4,) and all(queue.type != "quorum" for queue in queues)):
        return
    for queue in queues:
        if has_single_consumer(queue.arguments):
            yield f"The {queue} has a single active consumer."
    yield (
        NOTE,
        "Celery cannot raise the prefetch count here. A worker without the harness, or with it turned off, stops "
        f"while it holds {facts.prefetch} tasks per process that wait for an ETA or a rate limit.",
    )


@check(
    "RabbitMQ's `consumer_timeout`, `x-consumer-timeout` of a queue or its policy",
    Diagnosis(
        Severity.warning,
        means="RabbitMQ closes the worker's channel after that time and redelivers all its messages, which counts "
        "towards harness_max_deliveries.",
        do="Set consumer_timeout (milliseconds) in rabbitmq.conf, or consumer-timeout in a policy, above the longest "
        "hard time limit.",
    ),
    part="rabbitmq",
)
def consumer_timeout(facts: Facts) -> Iterator[Observation]:
    timeouts = {str(queue): queue.arguments.get("x-consumer-timeout") for queue in facts.queues()}
    for queue, own in timeouts.items():
        if own is not None and (jobs := _format_jobs_exceeding(facts, int(own) / 1000)):
            yield f"The {queue} has x-consumer-timeout = {int(own) / 1000:g} s, but jobs may take longer: {jobs}."
    if None not in timeouts.values():
        return
    if jobs := _format_jobs_exceeding(facts, CONSUMER_TIMEOUT):
        yield (
            f"Jobs may take longer than {CONSUMER_TIMEOUT:g} s: {jobs}. That is RabbitMQ's default for "
            "consumer_timeout. The server's actual value cannot be read."
        )
    else:
        yield NOTE, f"consumer_timeout cannot be read. Assuming RabbitMQ's default, {CONSUMER_TIMEOUT:g} s."


def get_redelivery_timeout(facts: Facts) -> float:
    """Return the seconds after which the broker redelivers an unacknowledged message."""
    if facts.transport in VISIBILITY_TIMEOUTS:
        given = float(facts.transport_options.get("visibility_timeout", VISIBILITY_TIMEOUTS[facts.transport]))
        return min((facts.visibility_timeouts.get(queue.name, given) for queue in facts.queues()), default=given)
    return CONSUMER_TIMEOUT


def suggest_visibility_timeout(facts: Facts) -> float | None:
    """Return the longest hard time limit plus a minute, or None if a job has no limit."""
    limits = [facts.hard_limit(task) for task in facts.jobs()]
    return None if None in limits else max(filter(None, limits), default=0.0) + 60


def _format_jobs_exceeding(facts: Facts, seconds: float) -> str:
    """List the jobs whose hard time limit is at least `seconds`, or return ''."""
    return _format_names([f"{name} ({limit:g} s)" for name, limit in facts.hard_limits().items() if limit >= seconds])


def _format_names(names: list[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return f"{', '.join(names[:_MAX_LISTED])}{more}"


def read_visibility_timeouts(connection: Connection, queues: Iterable[QueueFacts]) -> dict[str, float]:
    """Return the visibility timeout in seconds of each SQS queue that exists. Raises botocore's errors.

    kombu applies its options only to an SQS queue that it creates.
    """
    channel: Any = connection.default_channel
    timeouts = {}
    for queue in queues:
        name = channel.canonical_queue_name(queue.name)
        client = channel.sqs(queue=name)
        try:
            url = channel.predefined_queues.get(name, {}).get("url") or client.get_queue_url(QueueName=name)["QueueUrl"]
            found = client.get_queue_attributes(QueueUrl=url, AttributeNames=["VisibilityTimeout"])
        except client.exceptions.QueueDoesNotExist:
            continue
        timeouts[queue.name] = float(found["Attributes"]["VisibilityTimeout"])
    return timeouts

"""Checks of the broker's availability, and of queue settings that drop messages."""

from collections.abc import Iterator

from harness.brokers.postgresql import SCHEME
from harness.ops.checks.facts import Facts, QueueFacts, is_transient
from harness.ops.checks.finding import AtStartup, Diagnosis, Observation, Severity, check

_DAY = 86_400.0


@check(
    "`broker_url`, `CELERY_BROKER_URL`",
    Diagnosis(
        Severity.broken,
        means="Jobs can be neither sent nor received.",
        do="Check that the server is running, and verify the host, port, user and virtual host in the URL.",
    ),
    start=AtStartup.skipped,
)
def broker(facts: Facts) -> Iterator[Observation]:
    if facts.broker_problem:
        yield f"The broker cannot be reached: {facts.broker_problem}"


@check(
    "`broker_url`",
    Diagnosis(
        Severity.warning,
        means="Redelivery of unacknowledged messages is untested on this transport.",
        do="Use RabbitMQ, Redis, Valkey, SQS or harness://.",
    ),
)
def broker_transport(facts: Facts) -> Iterator[Observation]:
    if facts.transport not in ("amqp", "redis", "sqs", SCHEME, "sql"):
        yield f"The broker transport is {facts.transport!r}."


@check(
    "`no_ack` in `task_queues`, `broker_transport_options['ack_emulation']` (Redis)",
    Diagnosis(
        Severity.broken,
        means="Fetching deletes a message, so a killed worker's jobs are lost silently.",
        do="Remove the option.",
    ),
)
def no_ack(facts: Facts) -> Iterator[Observation]:
    if facts.transport == "redis" and not facts.transport_options.get("ack_emulation", True):
        yield "ack_emulation is off."
    for queue in facts.queues():
        if queue.no_ack:
            yield f"The {queue} has no_ack."


@check(
    "`durable`, `exclusive`, `auto_delete` in `task_queues`; `task_default_delivery_mode`, `delivery_mode` of an "
    "exchange (RabbitMQ)",
    Diagnosis(
        Severity.broken,
        means="The queue and its jobs are deleted when the broker restarts or the last worker ends.",
        do="Declare it durable, neither exclusive nor auto-deleted. The old queue must be deleted first.",
    ),
    MEMORY := Diagnosis(
        Severity.broken,
        means="The broker keeps jobs in memory only, so a restart loses them silently.",
        do='Leave the delivery mode at "persistent".',
    ),
)
def queue_durable(facts: Facts) -> Iterator[Observation]:
    if facts.transport != "amqp":
        return
    mode = facts.conf.task_default_delivery_mode
    if is_transient(mode):
        yield MEMORY, f"task_default_delivery_mode is {mode!r}."
    for queue in facts.queues():
        faults = {"not durable": not queue.durable, "exclusive": queue.exclusive, "auto-deleted": queue.auto_delete}
        if any(faults.values()):
            yield f"The {queue} is {' and '.join(fault for fault, applies in faults.items() if applies)}."
        if queue.transient and not is_transient(mode):
            yield MEMORY, f"The exchange of {queue} has delivery_mode = transient."


@check(
    "`x-message-ttl`, `x-expires`, `x-max-length`, `x-max-length-bytes` of a queue or its policy (RabbitMQ)",
    Diagnosis(
        Severity.broken,
        means="The broker drops jobs silently.",
        do="Remove the limit. If the queue needs one, set x-overflow = reject-publish and keep confirm_publish on in "
        "the producers.",
    ),
)
def queue_drops(facts: Facts) -> Iterator[Observation]:
    if facts.transport != "amqp":
        return
    for queue in facts.queues():
        limits = _dropping(queue)
        if limits and (queue.dead_letter_exchange is None or "x-expires" in queue.arguments):
            yield f"The {queue} has {', '.join(limits)}."


@check(
    "`x-dead-letter-exchange` of a queue with limits (RabbitMQ)",
    Diagnosis(
        Severity.warning,
        means="Dropped jobs go to that exchange, and do not appear among the harness's dead letters.",
        do="Remove the queue's limits, or monitor that exchange's queues.",
    ),
)
def queue_dead_letter_exchange(facts: Facts) -> Iterator[Observation]:
    if facts.transport != "amqp":
        return
    for queue in facts.queues():
        limits = _dropping(queue)
        if (limit := _delivery_limit(facts, queue)) is not None:
            limits.append(f"x-delivery-limit = {limit}")
        if limits and queue.dead_letter_exchange is not None:
            yield f"The {queue} has {', '.join(limits)}, and the dead-letter exchange {queue.dead_letter_exchange!r}."


@check(
    "`x-delivery-limit` of a quorum queue or its policy, `harness_outage_hold`",
    Diagnosis(
        Severity.broken,
        means="The queue drops a message that is returned too often, as during a database outage. Workers reset the "
        "count by republishing the job, but cannot if the queue is full or the limit is below 2. At startup, a worker "
        "sees only limits in task_queues, not policies or RabbitMQ 4's default.",
        do="Remove x-delivery-limit and set a policy with delivery-limit: -1 (RabbitMQ 4), or use a limit of several "
        "thousand. harness_max_deliveries already bounds crash loops.",
    ),
)
def delivery_limit(facts: Facts) -> Iterator[Observation]:
    if facts.transport != "amqp":
        return
    for queue in facts.queues():
        limit = _delivery_limit(facts, queue)
        if limit is None or queue.dead_letter_exchange is not None:
            continue
        lasts = limit * facts.settings.outage_hold
        if lasts < _DAY:
            own = queue.arguments.get("x-delivery-limit") is not None
            yield (
                f"The {queue} is a quorum queue that delivers a message {limit} times "
                f"({'x-delivery-limit' if own else 'the default of RabbitMQ 4'}). Unless reset, that covers an "
                f"outage of {lasts / 60:.0f} min."
            )


@check(
    "`task_default_queue`, `-Q`",
    Diagnosis(
        Severity.warning,
        means="This is every Celery app's default queue. Two services on one broker would consume each other's jobs, "
        "creating unknown_task dead letters.",
        do="Give the service a queue of its own: task_default_queue = …. Let the workers read both, -Q new,celery, "
        "until the old queue and the inbox are empty. Open dead letters keep the old queue, so replay them first, "
        "or later with --to-queue.",
    ),
)
def default_queue(facts: Facts) -> Iterator[Observation]:
    who, consumed = facts.find_consumed()
    if "celery" in consumed:
        yield f"{who[0].upper()}{who[1:]} the queue 'celery'."


def _dropping(queue: QueueFacts) -> list[str]:
    """Return the arguments that make a queue drop messages."""
    names = ["x-message-ttl", "x-expires"]
    if queue.arguments.get("x-overflow", "drop-head") != "reject-publish":
        names += ["x-max-length", "x-max-length-bytes"]
    return [f"{name} = {queue.arguments[name]}" for name in names if queue.arguments.get(name) is not None]


def _delivery_limit(facts: Facts, queue: QueueFacts) -> int | None:
    """Return the queue's delivery limit, or None if it has none."""
    if queue.type != "quorum":
        return None
    default = 20 if facts.rabbitmq and facts.rabbitmq.version >= (4,) else -1
    limit = int(queue.arguments.get("x-delivery-limit", default))
    return None if limit < 0 else limit

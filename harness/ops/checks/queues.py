"""Checks of the broker's availability, of settings that it cannot support or that drop messages, and of unread rows."""

from collections.abc import Iterator

from sqlalchemy import make_url

from harness.brokers.outbox import UNROUTED
from harness.brokers.postgresql import (
    SCHEME,
    check_priority,
    get_max_size,
    get_priority_order,
    is_postgresql,
    is_postgresql_url,
    list_urls,
)
from harness.core.errors import ConfigError
from harness.core.text import pluralize
from harness.db.errors import DatabaseUnavailable
from harness.ops.alerts.unserved import ADVICE, Unserved, find_unserved
from harness.ops.checks.facts import Facts, QueueFacts, is_transient
from harness.ops.checks.finding import NOTE, AtStartup, Diagnosis, Observation, Severity, check
from harness.schema.revisions import OLDEST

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


@check(
    "`broker_url`; with `harness://`: `result_backend`, priorities, exchanges, `harness_external_queues`",
    Diagnosis(
        Severity.broken,
        means="Messages would be lost, or served in the wrong order.",
        do="Change the configuration as described, or use RabbitMQ or Redis.",
    ),
    SQLALCHEMY := Diagnosis(
        Severity.broken,
        means="That transport loses the messages of a killed worker.",
        do='To keep the queues in PostgreSQL, let them drain, and then use broker="harness://".',
    ),
)
def broker_support(facts: Facts) -> Iterator[Observation]:
    conf = facts.conf
    urls = conf.broker_read_url, conf.broker_write_url
    reads, writes = (is_postgresql_url(url, conf.broker_transport) for url in urls)
    if facts.transport == "sql":
        yield SQLALCHEMY, "The broker is kombu's SQLAlchemy transport."
    elif reads != writes:
        yield "Only one of broker_read_url and broker_write_url is harness://. Use it for both or for neither."
    elif any(len({*map(is_postgresql_url, list_urls(url))}) > 1 for url in urls):
        yield "harness:// cannot fail over to or from a broker. Remove it or the other URLs from the list."
    elif reads:
        yield from _find_unsupported(facts)


def _find_unsupported(facts: Facts) -> Iterator[str]:
    app = facts.harness.app
    if str(facts.conf.result_backend).startswith(("rpc", "amqp")):
        yield "The rpc:// result backend needs AMQP. Use db+postgresql+psycopg2:// or django-db."
    if driver := _find_missing_driver(str(facts.conf.result_backend)):
        yield f"result_backend needs {driver}, which is not installed. Begin its URL with db+postgresql+psycopg2://."
    if facts.settings.external_queues:
        yield "No other application can consume the queues in harness_external_queues. Remove the setting."
    if facts.transport_options.get("queue_order_strategy", "round_robin") != "round_robin":
        yield "Queues take turns, whatever queue_order_strategy says. Remove it, and give the routes priorities."
    for queue in app.amqp.queues.values():
        if queue.exchange is not None and queue.exchange.type not in ("direct", "topic", "fanout"):
            yield f"The queue {queue.name!r} needs a {queue.exchange.type} exchange. Use a direct or topic exchange."
    routes = [item for router in app.amqp.routes or () for item in _list_routes(router)]
    routes += [(name, entry.get("options")) for name, entry in (facts.conf.beat_schedule or {}).items()]
    priorities = [(name, route.get("priority")) for name, route in routes if isinstance(route, dict)]
    try:
        get_max_size(facts.conf)
        get_priority_order(facts.conf)
        for name, priority in (*priorities, *((task.name, task.priority) for task in app.tasks.values())):
            check_priority(facts.conf, name, priority)
    except ConfigError as error:
        yield str(error)


def _find_missing_driver(backend: str) -> str | None:
    """Return the module that a result backend in PostgreSQL lacks. SQLAlchemy's default is psycopg 3 since 2.1."""
    if backend.startswith("db+postgresql"):
        try:
            make_url(backend.removeprefix("db+")).get_dialect().import_dbapi()
        except ImportError as error:
            return error.name or "a driver"
    return None


def _list_routes(router: object) -> list[tuple[str, object]]:
    """Return the static routes of one of Celery's routers."""
    patterns = [(pattern.pattern, route) for pattern, route in getattr(router, "patterns", {}).items()]
    return [*getattr(router, "map", {}).items(), *patterns]


@check(
    "the due rows of every service, `harness_alert_unattended`",
    Diagnosis(Severity.warning, means="They wait until a process takes them.", do=ADVICE),
    start=AtStartup.skipped,
    part="database",
)
def unserved_rows(facts: Facts) -> Iterator[Observation]:
    for found in facts.unserved:
        if found.service != facts.settings.service or is_postgresql(facts.conf):  # `relay-seen` reports the others
            yield str(found)
    reported = {(found.service, found.queue) for found in facts.unserved}
    for found in facts.unread:
        if (found.service, found.queue) not in reported:
            yield (
                NOTE,
                f"No worker reads the queue {found.queue!r}, which has {pluralize(found.rows, 'due message')}. "
                "Name it in the -Q option of a worker, or of the `dev` command.",
            )


def read_unread(facts: Facts) -> tuple[Unserved, ...]:
    """Read the input of the notes of `unserved_rows`."""
    found = read_unserved(facts, grace=0.0) if is_postgresql(facts.conf) else ()
    return tuple(each for each in found if each.service == facts.settings.service and each.queue != UNROUTED)


def read_unserved(facts: Facts, grace: float | None = None) -> tuple[Unserved, ...]:
    """Read the input of `unserved_rows`. Other checks report tables that cannot be used."""
    if facts.database is None or (facts.database.revision or "") < OLDEST:
        return ()
    try:
        with facts.harness.database.begin("check_unserved") as session:
            return tuple(find_unserved(session, facts.harness, grace=grace))
    except DatabaseUnavailable:
        return ()
    finally:
        facts.harness.database.dispose()

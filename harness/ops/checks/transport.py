"""Check for a broker, or a setting, that the transport cannot support, and for rows that nothing takes."""

from collections.abc import Iterator

from sqlalchemy import make_url

from harness.brokers.outbox import UNROUTED
from harness.brokers.postgresql import (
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
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import NOTE, AtStartup, Diagnosis, Observation, Severity, check
from harness.schema.revisions import OLDEST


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

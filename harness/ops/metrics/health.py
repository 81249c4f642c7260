"""Health checks, used by `harness health` and a worker's /ready endpoint."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.core.text import masked, summarize_error, with_app
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable, SchemaOutdated
from harness.ops.alerts.alert import NO_WORKER, STALL_KINDS
from harness.ops.alerts.alerter import ALERTING
from harness.ops.alerts.queries import AlertPasses, Alerts
from harness.ops.letters.cause_queries import Causes
from harness.outcomes.state import Wait
from harness.runtime import Runtime
from harness.schema.revisions import VERSION_TABLE, get_schema_status
from harness.store.monitoring.heartbeats import RECEIVER, RELAY, WATCH, Heartbeat, parse_receiver_name
from harness.store.waiting import JobFilter
from harness.worker.sidecars.queries import RoleLeases

#: Connection and statement timeout in seconds.
TIMEOUT = 2
#: Maximum age of a healthy heartbeat, in seconds.
MAX_HEARTBEAT_AGE = 60.0


@dataclass(frozen=True, slots=True)
class Part:
    """The health of one component. `text` contains no passwords."""

    name: str
    well: bool
    text: str


def check_health(harness: Runtime) -> list[Part]:
    """Check the database, tables, relay, receivers, alert loop and broker. Unknown counts as unhealthy."""
    database = harness.database.clone(connect_timeout=TIMEOUT)
    try:
        parts = check_database(harness, database)
        # These are not part of /ready: a stuck message or a missing watch process must not block a rollout.
        publishing = _publishing(harness, database) if parts[0].well else []
        sidecars = _find_failing_sidecars(harness, database) if parts[0].well else []
        parts = [_add_pass_age(harness, database, part) if part.name == "alerts" else part for part in parts]
        return [*parts, *publishing, *sidecars, check_broker(harness)]
    finally:
        database.dispose()


def find_stopped_work(harness: Runtime) -> list[Part]:
    """Return a part for each open alert about stopped work. A symptom comes after its cause, and names it."""
    database = harness.database.clone(connect_timeout=TIMEOUT)
    alerts = harness.store.get(Alerts)
    try:
        with _begin(database) as session:
            opened = alerts.open(session, harness.settings.service) if alerts.exists(session) else {}
    except (DatabaseUnavailable, DBAPIError) as error:
        return [Part("stopped work", False, f"unknown: {summarize_error(error)}")]
    finally:
        database.dispose()
    shown = {subject for subject in opened if subject.partition(":")[0] in STALL_KINDS or subject == NO_WORKER}
    causes = {subject: opened.get(opened[subject]["explained_by"] or "") for subject in shown}
    parts = []
    for subject in sorted(shown, key=lambda each: (causes[each] is not None, each)):
        why = f" (caused by {cause['title']})" if (cause := causes[subject]) else ""
        parts.append(Part(subject.partition(":")[0], False, opened[subject]["title"] + why))
    return parts


def _find_failing_sidecars(harness: Runtime, database: Database) -> list[Part]:
    """Report the elected workers whose sidecar hangs or fails. That is unhealthy unless another one does its work."""
    service = harness.settings.service
    try:
        with _begin(database) as session:
            failing = RoleLeases(harness.store, service).list_failing(session)
            heartbeats = harness.store.heartbeats.seen(session, service)
    except DatabaseUnavailable, DBAPIError:  # the other parts say why
        return []
    running = {seen.role for seen in heartbeats if seen.age <= MAX_HEARTBEAT_AGE}
    advice = "hangs or keeps failing. See that worker's log, and restart it if no other worker takes over."
    return [Part(f"{role} of {worker}", role in running, advice) for role, worker in failing]


def _add_pass_age(harness: Runtime, database: Database, part: Part) -> Part:
    """Fail the part `alerts` if no process evaluates them."""
    settings = harness.settings
    if not part.well:
        return part
    try:
        with _begin(database) as session:
            age = harness.store.get(AlertPasses).read_age(session, settings.service)
            heartbeats = harness.store.heartbeats.seen(session, settings.service)
    except (DatabaseUnavailable, DBAPIError) as error:
        return Part(part.name, False, f"unknown: {summarize_error(error)}")
    # A watch process whose role may not write `alert_passes` shows only in its heartbeat.
    ages = [seen.age for seen in heartbeats if seen.role == WATCH] + ([] if age is None else [age])
    if ages and min(ages) > 2 * max(MAX_HEARTBEAT_AGE, settings.alert_every or 0.0):
        return Part(part.name, False, f"last evaluated {min(ages):.0f} s ago: no watch process or stand-in is running")
    return part


@contextmanager
def _begin(database: Database) -> Iterator[Session]:
    with database.begin("health") as session:
        session.execute(text(f"SET LOCAL statement_timeout = '{TIMEOUT}s'"))
        yield session


def check_database(harness: Runtime, database: Database) -> list[Part]:
    """Check everything but the broker, on a connection of `database`."""
    try:
        with _begin(database) as session:
            return [_check_writable(session), *_tables(harness, session)]
    except SchemaOutdated:
        advice = with_app("missing or too old. Run: celery -A yourapp harness migrate")
        return [Part("database", True, "reachable"), Part("tables", False, advice)]
    except (DatabaseUnavailable, DBAPIError) as error:
        return [Part("database", False, summarize_error(error))]


def _check_writable(session: Session) -> Part:
    query = "SELECT pg_is_in_recovery(), current_setting('transaction_read_only')::boolean"
    is_standby, is_read_only = session.execute(text(query)).one()
    if not is_read_only:
        return Part("database", True, "reachable")
    cause = "the server is a standby" if is_standby else "default_transaction_read_only is on"
    return Part("database", False, f"read-only, because {cause}. Connect to a primary that accepts writes.")


def _tables(harness: Runtime, session: Session) -> list[Part]:
    settings = harness.settings
    revision = session.scalar(text(f"SELECT version_num FROM {settings.schema_name}.{VERSION_TABLE}"))
    seen = harness.store.heartbeats.seen(session, settings.service)
    parts = [
        Part("tables", True, f"revision {revision}, {get_schema_status(revision).replace('_', ' ')}"),
        _heartbeat("relay", [one for one in seen if one.role == RELAY]),
    ]
    for source in harness.sources:
        own = [one for one in seen if one.role == RECEIVER and parse_receiver_name(one.name)[0] == source]
        parts.append(_heartbeat(f"receiver of {source}", own))
    return [*parts, *_alerting(harness, session)]


def _alerting(harness: Runtime, session: Session) -> list[Part]:
    """Report an alert loop that raises, or that is configured but does not process new dead letters."""
    store = harness.store
    settings = harness.settings
    if not store.get(Alerts).exists(session):
        return [Part("alerts", False, "the alert tables are not writable")] if settings.alerts else []
    if failing := store.get(Alerts).open(session, settings.service).get(ALERTING):
        return [Part("alerts", False, f"{failing['title']}; see the log of the watch process")]
    if not settings.alerts:
        return []
    lag = store.get(Causes).lag(session, settings.service)
    return [Part("alerts", lag <= 2 * max(MAX_HEARTBEAT_AGE, settings.alert_every or 0.0), f"{lag:.0f} s behind")]


def _heartbeat(name: str, seen: list[Heartbeat]) -> Part:
    if not seen:
        return Part(name, False, "never seen")
    age = min(one.age for one in seen)
    return Part(name, age <= MAX_HEARTBEAT_AGE, f"seen {age:.0f} s ago")


def check_broker(harness: Runtime) -> Part:
    """Check that the broker accepts a connection."""
    try:
        with harness.app.connection_for_read(connect_timeout=TIMEOUT) as connection:
            connection.ensure_connection(max_retries=1, interval_start=0, timeout=TIMEOUT)
    except Exception as error:  # exception types vary by transport
        return Part("broker", False, summarize_error(error))
    return Part("broker", True, "reachable")


def _publishing(harness: Runtime, database: Database) -> list[Part]:
    """Report the messages that the broker does not accept, if there are any."""
    try:
        with _begin(database) as session:
            rows = harness.store.waiting.find(session, harness.settings.service, JobFilter((Wait.broker,)), limit=1)
    except DatabaseUnavailable, DBAPIError:  # the other parts say why
        return []
    advice = "To list them all: celery -A yourapp harness inbox --state stuck"
    return [
        Part("publishing", False, masked(f"{row['task']} cannot be published: {row['relay_error'][:300]}. {advice}"))
        for row in rows
    ]

"""Find the workers and relays of releases that would ignore `unique=` and `limits=`.

A current worker says so in its status. A current relay repeats its heartbeat under another service name, which an older
one on the same host does not do.
"""

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.schema import capabilities
from harness.schema.tables import tables_of
from harness.store.heartbeats import RELAY, current_relays
from harness.store.state import ALIVE

#: The key in a worker's status that lists the options which all workers have to enforce together.
ENFORCES = "enforces"
UPGRADE_ORDER = (
    "Run `celery -A yourapp harness migrate`, upgrade every worker and relay, and only then deploy jobs that have "
    "unique= or limits=."
)


def find_outdated(session: Session, schema: str, service: str) -> list[str]:
    """Describe the older workers and relays that were seen in the last `ALIVE` seconds."""
    tables = tables_of(schema)
    found = []
    presence = tables.presence.fullname
    is_recent = f"seen_at > now() - interval '{ALIVE} s'"
    values = {"service": service, "current": current_relays(service), "role": RELAY}
    if capabilities.has(session, tables.workers, "SELECT"):
        workers = f"""SELECT name FROM (
                SELECT DISTINCT ON (1) status->>'name' AS name, status FROM {tables.workers.fullname}
                WHERE service = :service AND {is_recent} ORDER BY 1, seen_at DESC
            ) latest WHERE status->'{ENFORCES}' IS NULL"""
        found += [f"the worker {name}" for name in session.scalars(text(workers), values)]
    if capabilities.has(session, tables.presence, "SELECT"):
        relays = f"""SELECT name FROM {presence} p WHERE service = :service AND role = :role AND {is_recent}
            AND NOT EXISTS (SELECT FROM {presence} WHERE service = :current AND role = p.role AND name = p.name
                AND seen_at >= p.seen_at) ORDER BY name"""
        found += [f"a relay on {host}" for host in session.scalars(text(relays), values)]
    return found

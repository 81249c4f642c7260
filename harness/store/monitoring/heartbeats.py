"""Heartbeats of relays, receivers, watch processes and beat, for checks and metrics."""

import logging
import time
from dataclasses import dataclass
from datetime import timedelta

from sqlalchemy import Table, delete, func, select, text
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import Session

from harness.db.database import Database

log = logging.getLogger("harness")
RELAY = "relay"
BEAT = "beat"
RECEIVER = "receiver"
WATCH = "watch"
#: The name of the heartbeat that beat writes. The others of that role are written by the tasks that it sends.
BEAT_ITSELF = ""
#: Minimum seconds between a process's heartbeats.
EVERY = 15.0
#: Heartbeats older than this are pruned.
RETENTION = timedelta(days=7)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A process's latest heartbeat, with its `age` in seconds.

    `name` is a relay's host, a watch process's worker or host, beat's task, or a `receiver_name`.
    """

    role: str
    name: str
    age: float


class Heartbeats:
    """Queries on `presence`, the table of heartbeats."""

    def __init__(self, table: Table) -> None:
        self.table = table

    def touch(self, session: Session, service: str, role: str, name: str) -> None:
        """Write a heartbeat."""
        row = insert(self.table).values(service=service, role=role, name=name)
        session.execute(
            row.on_conflict_do_update(index_elements=["service", "role", "name"], set_={"seen_at": func.now()})
        )

    def seen(self, session: Session, service: str) -> list[Heartbeat]:
        """Return a service's heartbeats, newest first."""
        t = self.table
        age = func.extract("epoch", func.now() - t.c.seen_at)
        rows = session.execute(select(t.c.role, t.c.name, age).where(t.c.service == service).order_by(age))
        return [Heartbeat(role, name, float(seconds)) for role, name, seconds in rows]

    def prune(self, session: Session, service: str) -> None:
        """Delete old heartbeats."""
        t = self.table
        services = (service, f"{service}/limits")  # releases up to 0.13 have stored copies under the second name
        session.execute(delete(t).where(t.c.service.in_(services), t.c.seen_at < func.now() - RETENTION))


class HeartbeatSender:
    """Write one process's heartbeats for `role`, one per name, in a separate transaction."""

    def __init__(self, database: Database, heartbeats: Heartbeats, service: str, role: str, *names: str) -> None:
        self.database = database
        self.heartbeats = heartbeats
        self.service = service
        self.role = role
        self.names = names
        self._next = 0.0

    def send(self) -> None:
        """Send a heartbeat if one is due. Errors are logged, not raised."""
        now = time.monotonic()
        if now < self._next:
            return
        self._next = now + EVERY
        try:
            with self.database.begin("heartbeat") as session:
                session.execute(text("SET LOCAL lock_timeout = '1s'"))
                for name in sorted(self.names):  # a consistent lock order prevents deadlocks
                    self.heartbeats.touch(session, self.service, self.role, name)
        except Exception as error:
            log.debug("could not write the heartbeat of %s %s: %s", self.role, self.names, error)


def receiver_name(source: str, host: str) -> str:
    """Return the heartbeat name for a receiver, which has one per source."""
    return f"{source}@{host}"


def parse_receiver_name(name: str) -> tuple[str, str]:
    """Split a `receiver_name` into source and host."""
    source, _, host = name.partition("@")
    return source, host

"""Pauses and rate limits for a task, queue, tenant or ordering key (revision 0016).

The relay sets matching inbox and outbox rows aside. `release` makes them due again at a limited rate, after the pause
or, if it has a `rate`, during it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any

from sqlalchemy import Table, and_, any_, delete, func, literal, or_, select, text, update
from sqlalchemy.dialects.postgresql import INTERVAL, insert
from sqlalchemy.orm import Session

from harness.store import capabilities
from harness.store.tables import outbox_service

#: The `relay_error` values of a paused row and of a released one.
PAUSED, RELEASED = "paused", "goes on after a pause"
#: Makes a paused row due now.
_RELEASE = {"leased_until": func.now(), "relay_error": RELEASED}
#: The default number of jobs released per second after a pause.
RATE = 100.0
#: Retention of an ended pause: a relay that has not seen its end may still set rows aside.
ENDED_RETENTION = timedelta(seconds=10)


class What(StrEnum):
    """The kinds of target that can be paused."""

    job = "job"
    queue = "queue"
    tenant = "tenant"
    key = "key"


#: The inbox column that each kind of target is matched against.
COLUMNS = {What.job: "task", What.queue: "queue", What.tenant: "tenant", What.key: "ordering_key"}


#: Separates key and tenant in the stored name of a pause that applies to one tenant's jobs of an ordering key.
SEPARATOR = "\x1f"


def scoped_name(name: str, tenant: str | None) -> str:
    """Return the name under which a pause is stored."""
    return name if tenant is None else f"{name}{SEPARATOR}{tenant}"


def _split_name(what: str, stored: str) -> tuple[str, str | None]:
    key, separator, tenant = stored.partition(SEPARATOR)
    return (key, tenant) if separator and what == What.key else (stored, None)


@dataclass(frozen=True, slots=True)
class Pause:
    """An active pause. `until` is None if it is indefinite. `rate` is the jobs per second still allowed, if any.

    `tenant` limits the pause of an ordering key to that tenant's jobs.
    """

    what: What
    name: str
    reason: str
    actor: str
    since: datetime
    until: datetime | None
    rate: float | None
    tenant: str | None = None

    def holds(self, row: Mapping[str, Any]) -> bool:
        """Return whether the pause applies to an inbox row."""
        return bool(row[COLUMNS[self.what]] == self.name and self.tenant in (None, row["tenant"]))

    def __str__(self) -> str:
        """Describe the pause as the reason for a job's wait."""
        until = "" if self.until is None else f" until {self.until:%Y-%m-%d %H:%M %Z}"
        how = "paused" if self.rate is None else f"slowed to {self.rate:g} a second"
        tenant = "" if self.tenant is None else f" of tenant {self.tenant}"
        return f"{self.what} {self.name}{tenant} is {how}{until} by {self.actor}: {self.reason}"


class Pauses:
    """Queries on `pauses`."""

    def __init__(self, table: Table, inbox: Table) -> None:
        self.table, self.inbox = table, inbox

    def exists(self, session: Session) -> bool:
        """Return whether this connection may use the table."""
        return capabilities.has(session, self.table, "UPDATE")

    def put(
        self,
        session: Session,
        service: str,
        what: What,
        name: str,
        *,
        reason: str,
        actor: str,
        until: datetime | float | None = None,
        rate: float | None = None,
    ) -> Pause:
        """Create or update a pause. `until` is a time, or seconds from now."""
        end: Any = (
            func.now() + literal(timedelta(seconds=until), INTERVAL) if isinstance(until, (int, float)) else until
        )
        values = {"reason": reason, "actor": actor, "until": end, "rate": rate, "since": func.now()}
        new = insert(self.table).values(service=service, what=str(what), name=name, **values)
        put = new.on_conflict_do_update(index_elements=["service", "what", "name"], set_=values)
        return self._pause(session.execute(put.returning(*self._columns)).one())

    def end(self, session: Session, service: str, what: What, name: str, *, rate: float = RATE) -> Pause | None:
        """End a pause, releasing `rate` jobs per second. Return None if there is no such pause."""
        t = self.table
        which = (t.c.service == service, t.c.what == str(what), t.c.name == name, self._in_force)
        found = session.execute(select(*self._columns).where(*which).with_for_update()).first()
        if found is None:
            return None
        begin = func.now() - literal(timedelta(seconds=1), INTERVAL)
        session.execute(update(t).where(*which).values(until=func.now(), rate=rate, released_at=begin))
        return self._pause(found)

    def in_force(self, session: Session, service: str) -> list[Pause]:
        """Return a service's active pauses, oldest first."""
        if not self.exists(session):
            return []
        t = self.table
        query = select(*self._columns).where(t.c.service == service, self._in_force).order_by(t.c.since, t.c.name)
        return [self._pause(row) for row in session.execute(query)]

    def release(self, session: Session, service: str) -> int:
        """Make held rows due, as far as each pause's rate allows across all relays. Return their number."""
        if not self.exists(session):
            return 0
        t, released = self.table, 0
        over = and_(t.c.until.is_not(None), t.c.until <= func.clock_timestamp())
        query = select(
            t.c.what,
            t.c.name,
            func.coalesce(t.c.rate, RATE).label("rate"),
            func.extract("epoch", func.clock_timestamp() - t.c.released_at).label("seconds"),
            and_(over, t.c.until < func.clock_timestamp() - literal(ENDED_RETENTION, INTERVAL)).label("forget"),
        ).where(t.c.service == service, or_(t.c.rate.is_not(None), over))
        for row in session.execute(query.order_by(t.c.what, t.c.name).with_for_update(skip_locked=True)).all():
            # Cap the burst after a period without a relay.
            limit = math.floor(min(float(row.seconds) * row.rate, max(5 * row.rate, 1)))
            if limit < 1:
                continue
            which = (t.c.service == service, t.c.what == row.what, t.c.name == row.name)
            session.execute(update(t).where(*which).values(released_at=func.clock_timestamp()))
            count = self._release_rows(session, service, What(row.what), row.name, limit)
            released += count
            if row.forget and count < limit:
                session.execute(delete(t).where(*which))
        return released

    def _release_rows(self, session: Session, service: str, what: What, name: str, limit: int) -> int:
        i = self.inbox
        name, tenant = _split_name(what, name)
        held = [i.c.relay_error == PAUSED, i.c[COLUMNS[what]] == name]
        held += [] if tenant is None else [i.c.tenant == tenant]
        other = text(
            f"NOT EXISTS (SELECT 1 FROM ({self.of_service()}) p WHERE p.rate IS NULL AND {self.match('p', 'inbox')})"
        )
        rows = select(i.c.id).where(*held, other.bindparams(service=service)).order_by(i.c.available_at)
        released = 0
        for owner in (service, outbox_service(service)):
            first = rows.where(i.c.service == owner).limit(limit - released).with_for_update(skip_locked=True)
            due = update(i).where(i.c.id == any_(func.array(first.scalar_subquery())))
            released += len(session.execute(due.values(_RELEASE).returning(i.c.id)).all())
        return released

    def of_service(self, service: str = ":service", *, exists: bool = True) -> str:
        """Return a query for the active pauses of `service`. Unless the table `exists`, it finds none."""
        if not exists:
            return "SELECT '' AS what, '' AS name, NULL AS rate WHERE false"
        return (
            f"SELECT what, name, rate FROM {self.table.fullname} "
            f"WHERE service = {service} AND (until IS NULL OR until > now())"
        )

    def holds(self, pauses: str, row: str) -> str:
        """Return the condition that one of `pauses` keeps the inbox row `row` from being published."""
        return (
            f"EXISTS (SELECT FROM {pauses} p WHERE {self.match('p', row)} "
            f"AND (p.rate IS NULL OR {row}.relay_error IS DISTINCT FROM '{RELEASED}'))"
        )

    @staticmethod
    def match(pause: str, row: str) -> str:
        """Return the condition that `pause` applies to the inbox row `row`."""
        names = ", ".join(f"('{what}', {row}.{column})" for what, column in COLUMNS.items())
        names += f", ('{What.key}', {row}.ordering_key || chr({ord(SEPARATOR)}) || {row}.tenant)"
        return f"({pause}.what, {pause}.name) IN ({names})"

    @property
    def _in_force(self) -> Any:
        return or_(self.table.c.until.is_(None), self.table.c.until > func.now())

    @property
    def _columns(self) -> list[Any]:
        return [self.table.c[name] for name in Pause.__dataclass_fields__ if name != "tenant"]

    @staticmethod
    def _pause(row: Any) -> Pause:
        name, tenant = _split_name(row.what, row.name)
        return Pause(What(row.what), name, row.reason, row.actor, row.since, row.until, row.rate, tenant)

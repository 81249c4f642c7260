"""Queries on the inbox rows of the jobs that may be killing their worker.

A suspect's `dispatches` is reset to 1 whenever a worker counts it. A row in flight with one dispatch has therefore
started, and one with more is only on its way to a worker. Suspects that waited for those would wait for each other.
"""

from sqlalchemy import func, select, text, update
from sqlalchemy.orm import Session

from harness.schema.relay_error import IN_FLIGHT
from harness.schema.tables import Tables
from harness.store.fence import Key
from harness.store.leases.locks import get_lock_number


class Suspects:
    """The statements that keep a job's last delivery apart from the other suspects of its queue."""

    def __init__(self, tables: Tables) -> None:
        self._inbox = tables.inbox

    def reset_dispatches(self, session: Session, key: Key) -> str:
        """Give a locked row one dispatch, so that a worker counts its next delivery. Return the row's queue."""
        t = self._inbox
        reset = update(t).where(t.c.consumer == key.consumer, t.c.job_id == key.job_id).values(dispatches=1)
        return str(session.execute(reset.returning(t.c.queue)).scalar_one())

    def supersede(self, session: Session, key: Key) -> None:
        """Give a locked row a new generation, so that all of its messages are stale."""
        t = self._inbox
        row = update(t).where(t.c.consumer == key.consumer, t.c.job_id == key.job_id)
        session.execute(row.values(generation=t.info["generation"].next_value()))

    def lock_queue(self, session: Session, service: str, queue: str) -> None:
        """Keep the queue's other suspects from starting until this transaction ends."""
        session.execute(select(func.pg_advisory_xact_lock(get_lock_number(f"suspects:{service}/{queue}"))))

    def has_other_started(self, session: Session, service: str, queue: str, key: Key, *, deliveries: int) -> bool:
        """Return whether another job with `deliveries` or more has started, and has not been recovered since."""
        t = self._inbox
        is_other = (t.c.job_id != key.job_id) | (t.c.consumer != key.consumer)
        started = select(t.c.id).where(t.c.service == service, t.c.queue == queue, text(IN_FLIGHT), t.c.dispatches == 1)
        return session.execute(started.where(is_other, t.c.deliveries >= deliveries).limit(1)).first() is not None

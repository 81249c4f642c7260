"""Expire the leases of dead workers, and wake the waiters that a release has missed. The relay runs this."""

import logging
import time

from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.delivery.renewal import RENEWALS
from harness.relay.feeds import Feeds
from harness.relay.pending import EVERYTHING, Pending
from harness.store.leases.holders import LINES, LOCK
from harness.store.store import Store

log = logging.getLogger("harness")

#: Seconds between passes.
EVERY = 1.0
#: The maximum number of leases, of names, and of waiters per name in one pass.
BATCH = 500


class Reaper:
    """Frees what one service's dead workers held.

    Workers cannot renew while PostgreSQL is unavailable, so a long gap between two passes postpones expiry by a full
    lease. A new reaper cannot tell whether there was one, and waits until workers have had two chances to renew.

    Args:
        lease: `harness_run_lease`, in seconds.
        poll: The usual seconds between calls of `step`.
    """

    def __init__(self, database: Database, store: Store, service: str, lease: float, poll: float) -> None:
        self.database = database
        self.store = store
        self.service = service
        self.lease = lease
        self._longest_gap = max(lease / 2, 2 * poll)
        self._last_name = ""
        self._next_pass = 0.0
        self._expire_from = 0.0
        self._next_recovery = 0.0
        self._created = time.monotonic()
        self._last_pass: float | None = None
        #: Whether the last pass saw jobs that wait for a limit or a lock.
        self.has_lines = False

    def step(self, pending: Pending = EVERYTHING) -> None:
        """Make a pass if one is due and anything is `pending` for it. Raises DatabaseUnavailable."""
        if (now := time.monotonic()) < self._next_pass:
            return
        if not (pending.waiters or pending.leases or (pending.feeds and now >= self._next_recovery)):
            self.has_lines = False
            self._may_expire()  # PostgreSQL has answered the survey, so this gap is no outage
            return
        with self.database.begin("reap_leases") as session:
            has_leases = self.store.holders.is_available(sql := DirectSql.of(session))
            if has_leases:
                self._wake(sql)
            if self._may_expire():
                if has_leases and self.store.holders.expire(sql, self.service, self.lease, BATCH):
                    self._wake(sql)
                self._recover_rows(session)
        self._next_pass = time.monotonic() + min(EVERY, self.lease / RENEWALS)

    def _recover_rows(self, session: Session) -> None:
        """Free the rows that dead workers had leased themselves. The app may have moved to a broker since."""
        feeds = self.store.get(Feeds)
        if time.monotonic() >= self._next_recovery and feeds.is_available(session):
            self._next_recovery = time.monotonic() + self.lease / RENEWALS / 2
            if count := feeds.recover(session, self.service, self.lease):
                log.warning("Returning %d messages of a worker that has stopped responding to their queues.", count)

    def _may_expire(self) -> bool:
        """Note that PostgreSQL has just answered, and return whether workers have had time to renew."""
        now = time.monotonic()
        if now - (self._last_pass or self._created) > self._longest_gap:
            self._expire_from = now + self.lease
        elif self._last_pass is None:
            self._expire_from = now + 2 * self.lease / RENEWALS
        self._last_pass = now
        return now >= self._expire_from

    def _wake(self, sql: DirectSql) -> None:
        """Wake the waiters of the next names that have room."""
        names = self.store.waiters.list_names(sql, self.service, self._last_name, BATCH)
        self._last_name = next(reversed(names)) if len(names) == BATCH else ""
        self.has_lines = any(name.startswith((*LINES, f"{LOCK}:")) for name in names)
        if names:
            self.store.waiters.wake(sql, self.service, names, most=BATCH)

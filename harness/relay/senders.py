"""Wake the jobs whose sender's transaction has ended. PostgreSQL sends no notification, so this polls."""

import math
import time

from harness.db.database import Database
from harness.store.senders import WAKE_BATCH, SenderWaits
from harness.store.store import Store
from harness.transaction.notify import NOTIFY_INTERVAL, hint_now

#: The largest fraction of its time that a relay spends polling while many jobs wait.
SHARE = 0.2


class SenderWatch:
    """Polls often while a service's jobs wait for a sender, and not at all otherwise. `poll` is the relay's setting."""

    def __init__(self, database: Database, store: Store, service: str, poll: float) -> None:
        self._database = database
        self._senders = store.get(SenderWaits)
        self._wake_channel = store.wake.channel
        self._service = service
        self._poll = poll
        #: The channel whose notifications are passed to `note_waiter`.
        self.channel = self._senders.channel
        #: The monotonic time at which `step` has work.
        self.due_at = math.inf
        self._asked_at = self._announced_at = -math.inf

    def note_waiter(self) -> None:
        """Record a worker's notification that a job waits."""
        self._announced_at = time.monotonic()
        self.due_at = min(self.due_at, self._asked_at + NOTIFY_INTERVAL)

    def note_survey(self) -> None:
        """Record that a job may wait, of which no notification has arrived."""
        self.due_at = min(self.due_at, self._asked_at + self._poll)

    def step(self) -> bool:
        """Poll if that is due, and return whether any job was made due. Raises DatabaseUnavailable."""
        if (began := time.monotonic()) < self.due_at:
            return False
        self._asked_at = began
        self.due_at = math.inf
        with self._database.autocommit("follow_senders") as sql:
            if not self._senders.is_available(sql):
                return False
            senders, woken = self._senders.wake(sql, self._service)
        # A worker skips a notification that closely follows another.
        if senders or began - self._announced_at < NOTIFY_INTERVAL:
            rest = 0.0 if woken == WAKE_BATCH else (time.monotonic() - began) / SHARE
            self.due_at = began + min(max(NOTIFY_INTERVAL, rest), self._poll)
        if woken:
            hint_now(self._database, self._wake_channel, self._service)
        return bool(woken)

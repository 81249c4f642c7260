"""Listen for the notifications that producers send after a commit."""

import contextlib
import logging
import math
import select
import time
from typing import Any

from harness.db.database import Database
from harness.db.dbapi.drivers import read_notifications
from harness.db.timeouts.deadlines import WATCHDOG, time_limit
from harness.store.ordering import notify_channel

log = logging.getLogger("harness")

#: Seconds between attempts to open the LISTEN connection.
RECONNECT_AFTER = 30.0
#: Seconds for which it may take to answer. Nothing that it is asked can be slow, and polling takes its place.
ANSWER_TIMEOUT = 2.0


class WakeUp:
    """Wait for a service's NOTIFY on a dedicated connection. Not fork-safe.

    This only reduces latency. If listening fails, as behind a transaction pooler, the relay still polls.
    """

    def __init__(self, database: Database, schema: str, service: str) -> None:
        self.database = database
        self.channel = notify_channel(schema)
        self.service = service
        #: The channels to listen on, from the next call of `listen`.
        self.channels = [self.channel]
        self._listened_on: list[str] = []
        self._raw: Any = None
        self._not_before = 0.0
        #: The monotonic time from which `listen` verifies that the connection still answers, and from a primary.
        self.check_at = math.inf
        #: The notifications that psycopg 3 has received together with a reply.
        self._received: list[tuple[str, str]] = []

    @property
    def is_listening(self) -> bool:
        return self._raw is not None

    def fileno(self) -> int:
        return int(self._raw.fileno())

    def wait(self, timeout: float) -> set[str]:
        """Wait up to `timeout` seconds, and return the channels on which a notification arrived."""
        deadline = time.monotonic() + timeout
        left = math.inf
        while left > 0:
            left = max(0.0, deadline - time.monotonic())
            if not self.listen():
                time.sleep(left)
                return set()
            if channels := self.read():
                return channels
            if self.is_listening:
                try:
                    select.select([self._raw], [], [], left)
                except OSError, ValueError:
                    self.close()
            if channels := self.read():
                return channels
        return set()

    def listen(self) -> bool:
        """Open the connection if necessary, and return whether it is listening."""
        if self.is_listening and self._listened_on == self.channels and time.monotonic() < self.check_at:
            return True
        if not self.is_listening and time.monotonic() < self._not_before:
            return False
        try:
            if not self.is_listening:
                self._open()
            self._verify_and_listen()
        except Exception as error:
            log.debug("relay: cannot LISTEN, polling only: %s", error)
            self.close()
            return False
        self._listened_on = self.channels
        self.check_at = time.monotonic() + (self.database.patience or math.inf)
        return True

    def _open(self) -> None:
        self._not_before = time.monotonic() + RECONNECT_AFTER
        self._raw = self.database.open_unpooled()
        self._listened_on = []
        if hasattr(self._raw, "add_notify_handler"):
            received = self._received
            self._raw.add_notify_handler(lambda note: received.append((note.channel, note.payload)))

    def _verify_and_listen(self) -> None:
        with time_limit(ANSWER_TIMEOUT):
            WATCHDOG.watch(self._raw)
        try:
            with self._raw.cursor() as cursor:
                cursor.execute("SELECT pg_backend_pid(), current_setting('transaction_read_only')::boolean")
                pid, is_read_only = cursor.fetchone()
                if is_read_only:  # after a switchover it still answers, but nothing is announced there
                    self.database.distrust_idle_connections()
                    raise ConnectionError("the server is read-only")
                if pid != self._raw.info.backend_pid:
                    raise ConnectionError("LISTEN is not supported through a pooler")
                if self._listened_on != self.channels:
                    cursor.execute("; ".join(["UNLISTEN *", *(f'LISTEN "{name}"' for name in self.channels)]))
        finally:
            WATCHDOG.release(self._raw)

    def read(self) -> set[str]:
        """Return the channels on which this service has been notified, without blocking."""
        try:
            notes = read_notifications(self._raw) if self.is_listening else []
        except (self.database.engine.dialect.loaded_dbapi.Error, OSError) as error:
            log.debug("relay: lost the LISTEN connection: %s", error)
            self.close()
            return set()
        notes += self._received
        self._received.clear()
        return {channel for channel, payload in notes if payload in ("", self.service)}

    def close(self) -> None:
        """Close the connection; the next `wait` opens another one."""
        raw, self._raw = self._raw, None
        self.check_at = math.inf
        if raw is not None:
            with contextlib.suppress(Exception):  # a broken connection cannot close cleanly, and is dropped anyway
                raw.close()

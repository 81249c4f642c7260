"""The thread that queries for a consuming connection, so that an outage never blocks a worker's event loop."""

import logging
import math
import os
import select
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, finalize

from harness.core.forks import after_fork, detect_fork
from harness.core.text import masked
from harness.db.database import IDLE_TIMEOUT
from harness.db.errors import CANNOT_WRITE_SQLSTATES, DatabaseUnavailable, causes, sqlstate
from harness.db.native_threads import get_native, start_native_thread
from harness.delivery.renewal import RENEWALS
from harness.relay.feeds import Lease
from harness.relay.loop import Relay
from harness.relay.wake_up import WakeUp
from harness.runtime import Runtime
from harness.store.monitoring.heartbeats import RELAY
from harness.store.senders import SenderWaits
from harness.transport.broadcasts import Broadcasts, Payload
from harness.transport.feed import Feed
from harness.transport.routing import Router
from harness.worker.sidecars.relay import build_relay

log = logging.getLogger("harness")

#: Seconds between reads of the broadcasts behind a pooler. `celery inspect` waits one second for its replies.
BROADCAST_POLL = 0.2
#: The most broadcasts that are kept during an outage.
MAX_UNSENT = 1000
#: Seconds between attempts during an outage, and for which a closing connection waits for the thread.
RETRY_AFTER = 1.0
CLOSE_TIMEOUT = 10.0

_feeding: WeakKeyDictionary[Runtime, Pump] = WeakKeyDictionary()
after_fork(_feeding.clear)


class Doorbell:
    """A pipe that is readable from `ring` until `clear`. Any thread may ring it, even after its reader has ended."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        self._is_ringing = False
        for descriptor in (self._reader, self._writer):
            os.set_blocking(descriptor, False)
            finalize(self, os.close, descriptor).atexit = False

    def fileno(self) -> int:
        return self._reader

    def ring(self) -> None:
        if not self._is_ringing:
            self._is_ringing = True
            os.write(self._writer, b".")

    def clear(self) -> None:
        """Call this before looking for work."""
        with suppress(BlockingIOError):
            os.read(self._reader, 1024)
        self._is_ringing = False


class Pump:
    """Moves rows and broadcasts between PostgreSQL and one connection. Its public methods are for any thread.

    Args:
        call_soon: Schedules a function in the thread that reads the connection.
        receive: Called there with each broadcast.
    """

    def __init__(
        self, harness: Runtime, call_soon: Callable[[Callable[[], None]], None], receive: Callable[[Payload], None]
    ) -> None:
        self.harness = harness
        self.call_soon = call_soon
        self._receive = receive
        #: For each exchange that is consumed, the position from which to read it.
        self.positions: dict[str, int] = {}
        self._feeds: list[Feed] = []
        self._ending: deque[Feed] = deque()
        self._unsent: deque[Payload] = deque(maxlen=MAX_UNSENT)
        self._early: deque[tuple[Feed, Lease, Callable[[bool], None]]] = deque()
        self._broadcasts = Broadcasts(harness)
        self._doorbell = Doorbell()
        self._listener = WakeUp(harness.database, harness.settings.schema_name, harness.settings.service)
        self._senders_channel = harness.store.get(SenderWaits).channel
        self._upkeep: tuple[Relay, Router] | None = None
        self._is_stopping = self._has_stopped = False
        # These are monotonic times.
        self._read_at = self._upkeep_at = self._prompt_upkeep_at = 0.0
        self._passed_at = time.monotonic()
        self._error = ""
        #: Whether the last pass failed because PostgreSQL, although it answers, is read-only or out of disk space.
        self.cannot_write = False
        start_native_thread(self._run)

    @staticmethod
    def of_worker(harness: Runtime) -> Pump | None:
        """Return the pump that feeds this process's worker, if there is one."""
        detect_fork()
        return _feeding.get(harness)

    def describe_stall(self, seconds: float) -> str | None:
        """Return why the feeds have not been served for `seconds` longer than usual, or None if they have."""
        stalled = time.monotonic() - self._passed_at
        if stalled <= seconds + self.harness.settings.run_lease / RENEWALS:
            return None
        return f"no messages fetched for {stalled:.0f} s: {self._error or 'a query has not returned'}"

    def add(self, feed: Feed) -> None:
        self._feeds = [*self._feeds, feed]
        _feeding.setdefault(self.harness, self)
        self.wake()

    def remove(self, feed: Feed) -> None:
        self._feeds = [each for each in self._feeds if each is not feed]
        self._ending.append(feed)
        self.wake()

    def subscribe(self, exchange: str, position: int) -> None:
        self.positions.setdefault(exchange, position)
        self._read_at = 0.0
        self.wake()

    def send(self, payload: Payload) -> None:
        """Broadcast a message soon. It may be lost in an outage."""
        self._unsent.append(payload)
        self.wake()

    def acknowledge_early(self, feed: Feed, lease: Lease, done: Callable[[bool], None]) -> None:
        """Delete a message, then have the connection's reader call `done` with whether it may run."""
        self._early.append((feed, lease, done))
        self.wake()

    def wake(self) -> None:
        self._doorbell.ring()

    def stop(self, *, wait: bool) -> None:
        """End the thread once it has settled its feeds."""
        if _feeding.get(self.harness) is self:
            del _feeding[self.harness]
        self._is_stopping = True
        deadline = time.monotonic() + CLOSE_TIMEOUT
        self.wake()
        while wait and not self._has_stopped and time.monotonic() < deadline:
            time.sleep(0.005)

    def _run(self) -> None:
        IDLE_TIMEOUT.set(self.harness.settings.run_lease)  # other workers skip the rows that a frozen one has locked
        failures = 0
        while not self._has_stopped:
            self._doorbell.clear()
            is_last = self._is_stopping
            try:
                with self.harness.shared.acquire(urgent=True):
                    wake_at = self._pass()
                failures = 0
                self._passed_at = time.monotonic()
                self._error = ""
                self.cannot_write = False
            except Exception as error:
                failures += 1
                self._error = masked(f"{error!r}")[:300]
                if failures in (2, 10) or failures % 100 == 0 or is_last:
                    log.warning("Could not reach the queues in PostgreSQL: %s", self._error)
                self._note_outage(error)
                if failures < 2:  # an idle connection may have been closed long ago
                    continue
                wake_at = 0.0
                get_native("time", "sleep", time.sleep)(0 if is_last else RETRY_AFTER)
            if is_last:
                self._listener.close()
                self._has_stopped = True
            else:
                self._wait(wake_at)

    def _note_outage(self, error: Exception) -> None:
        self.cannot_write = any(sqlstate(cause) in CANNOT_WRITE_SQLSTATES for cause in causes(error))
        if isinstance(error, DatabaseUnavailable):
            self._listener.close()  # new connections may lead to another server
            self._read_at = 0.0
        for feed in self._feeds:
            feed.note_outage()

    def _pass(self) -> float:
        """Do what is due, and return the time of the next pass."""
        if unsent := [self._unsent.popleft() for _ in range(len(self._unsent))]:
            self._broadcasts.send(unsent)
        times = [self._acknowledge_early()]
        while self._ending:
            self._ending[0].end()
            self._ending.popleft()
        if self._is_stopping:
            return 0.0
        is_listening = self._listen()
        times += [self._read_broadcasts(is_listening), self._listener.check_at]
        poll = self.harness.settings.relay_poll * (2 if is_listening else 1)
        for feed in self._feeds:
            times += [feed.settle_soon(), feed.keep_alive(), feed.lease(poll)]
            if not feed.may_prefetch and feed.received < feed.leased:
                self.call_soon(partial(feed.note_received, feed.leased))
        return min([*times, self._keep_up()] if self._feeds else times)

    def _acknowledge_early(self) -> float:
        """Commit the early acknowledgements together. Return the time at which to ask about any that is in doubt."""
        waiting = self._early.copy()
        at = math.inf
        for feed in {feed for feed, _, _ in waiting}:
            batch = [each for each in waiting if each[0] is feed]
            may_run = feed.delete_now([lease for _, lease, _ in batch])
            for _, lease, done in batch:
                if lease in may_run:
                    self._early.remove((feed, lease, done))
                    self.call_soon(partial(done, may_run[lease]))
                else:
                    at = time.monotonic() + RETRY_AFTER
        return at

    def _listen(self) -> bool:
        was_listening, earlier = self._listener.is_listening, self._listener.channels
        channels = [*map(self._broadcasts.get_channel, self.positions.copy())]
        self._listener.channels = (
            [*channels, self._listener.channel, self._senders_channel] if self._feeds else channels
        )
        is_listening = self.harness.settings.notify and self._listener.listen()
        if is_listening != was_listening:
            self._read_at = 0.0
            self._notify_feeds()
        elif self._listener.channels != earlier:  # the last read may have preceded LISTEN on a new channel
            self._read_at = 0.0
        return is_listening

    def _notify_feeds(self) -> None:
        self._upkeep_at = min(self._upkeep_at, self._prompt_upkeep_at)
        for feed in self._feeds:
            feed.notify()

    def _read_broadcasts(self, is_listening: bool) -> float:
        if (now := time.monotonic()) >= self._read_at:
            self._read_at = math.inf if is_listening else now + BROADCAST_POLL
            try:
                for exchange, position in self.positions.copy().items():
                    position, payloads = self._broadcasts.read(exchange, position)
                    if exchange in self.positions:
                        self.positions[exchange] = position
                    for payload in payloads:
                        self.call_soon(partial(self._receive, payload))
            except Exception:
                self._read_at = 0.0
                raise
        return self._read_at

    def _keep_up(self) -> float:
        """Do the relay's periodic work if this worker is elected, and return the time at which to do so again."""
        if RELAY not in self.harness.elected_roles:
            self._upkeep = None
            return math.inf  # a heartbeat is due soon enough
        if (now := time.monotonic()) >= self._upkeep_at:
            if self._upkeep is None:
                self._upkeep = build_relay(self.harness), Router(self.harness)
            relay, route = self._upkeep
            self._upkeep_at = self._prompt_upkeep_at = now + self.harness.settings.relay_poll
            relay.send_heartbeat()
            pending = relay.survey.read()
            relay.maintain(pending)
            if route(has_due_rows=pending.due_in <= 0):
                self._upkeep_at = now
            elif pending.is_idle and self._listener.is_listening:
                self._upkeep_at = now + relay.survey.idle_poll
        return min(self._upkeep_at, self._follow_senders())

    def _follow_senders(self) -> float:
        """Wake the jobs whose sender has ended, and return the time at which to do so again."""
        if self._upkeep is None:
            return math.inf
        senders = self._upkeep[0].senders
        if senders.step():
            self._notify_feeds()
            self.wake()
        return senders.due_at

    def _wait(self, until: float) -> None:
        poll: Any = get_native("select", "poll", getattr(select, "poll", None))()  # type: ignore[arg-type]
        for source in (self._doorbell, self._listener) if self._listener.is_listening else (self._doorbell,):
            poll.register(source.fileno(), 1)  # POLLIN
        if not (channels := self._listener.read()):
            poll.poll(1000 * min(max(0.0, until - time.monotonic()), 60.0))
            channels = self._listener.read()
        if self._listener.channel in channels:
            self._notify_feeds()
        if self._senders_channel in channels and self._upkeep is not None:
            self._upkeep[0].senders.note_waiter()
        has_broadcast = channels - {self._listener.channel, self._senders_channel}
        if has_broadcast or (self._read_at == math.inf and not self._listener.is_listening):
            self._read_at = 0.0

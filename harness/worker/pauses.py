"""Keep the worker's parent informed of pauses, without an extra query per job.

The relay or `run_pause_poller` reads the pauses every second and sends them over a socket. The parent stops consuming
paused queues and marks other paused messages, which a pool process then moves to the inbox.
"""

from __future__ import annotations

import json
import logging
import select
import signal
import socket
import threading
from collections.abc import Sequence
from dataclasses import replace

from harness.brokers.messages import GENERATION, ORDERED, ORDERING_KEY, PAUSED, TENANT, BrokerMessage
from harness.runtime import Runtime
from harness.store.pauses import Pause, What, scoped_name

log = logging.getLogger("harness")

#: Seconds between queries for pauses.
EVERY = 1.0
#: Seconds that a starting worker waits for the first update.
FIRST = 3.0


class KnownPauses:
    """The latest pauses reported to this worker."""

    def __init__(self) -> None:
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        #: Whether any update has arrived.
        self.received = False
        #: Paused names by kind. True means throttled, in which case relayed messages may run.
        self._names: dict[str, dict[str, bool]] = {}

    def open(self) -> None:
        """Create the socket pair. Call before forking the sender."""
        self.close()
        # Each datagram holds the complete state, so losing one is harmless.
        self._sockets = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for each in self._sockets:
            each.setblocking(False)

    def close(self) -> None:
        """Close the sockets and forget the pauses."""
        for each in self._sockets or ():
            each.close()
        self._sockets, self.received, self._names = None, False, {}

    def send(self, pauses: Sequence[Pause]) -> None:
        """Send the active pauses from a sidecar to the parent."""
        names: dict[str, dict[str, bool]] = {}
        for pause in pauses:
            names.setdefault(pause.what, {})[scoped_name(pause.name, pause.tenant)] = pause.rate is not None
        try:
            assert self._sockets is not None, "opened before the fork"
            self._sockets[1].send(json.dumps(names).encode())
        except BlockingIOError:
            pass  # the parent has not read the last ones yet
        except OSError as error:
            log.error("Could not send %d pauses to the worker: %s", len(pauses), error)

    def receive(self, timeout: float = 0.0) -> None:
        """Read the latest update in the parent, waiting up to `timeout` seconds."""
        if self._sockets is None:
            return
        if timeout:
            select.select([self._sockets[0]], [], [], timeout)
        try:
            while data := self._sockets[0].recv(1_000_000):
                self._names, self.received = json.loads(data), True
        except BlockingIOError:
            pass

    @property
    def queues(self) -> frozenset[str]:
        """The queues that are not consumed."""
        return frozenset(self._names.get(What.queue, ()))

    def marked(self, received: BrokerMessage) -> BrokerMessage:
        """Return the message, marked if its job is paused."""
        if not self._names:
            return received
        headers = received.message.headers
        names = {
            What.job: received.header("task"),
            What.queue: received.message.queue,
            What.tenant: headers.get(TENANT),
            What.key: headers.get(ORDERING_KEY) or received.marks.get(ORDERED),
        }
        targets = [*names.items()]
        if key := names[What.key]:
            targets.append((What.key, scoped_name(key, names[What.tenant])))
        found = [self._names[what][name] for what, name in targets if name in self._names.get(what, ())]
        if not found or (all(found) and GENERATION in received.marks):
            return received
        return replace(received, marks=received.marks | {PAUSED: "yes"})


#: Shared by the worker's parent and the processes it forks.
KNOWN = KnownPauses()


def run_pause_poller(harness: Runtime) -> None:
    """Report pauses to a worker that has no relay, until SIGTERM."""
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    while True:
        try:
            with harness.database.begin("pauses") as session:
                pauses = harness.store.pauses.in_force(session, harness.settings.service)
            KNOWN.send(pauses)
        except Exception as error:
            log.debug("Could not read the pauses: %s", error)
        if stop.wait(EVERY):
            return

"""Which jobs are paused, as the worker's parent knows it, without a statement more for any job.

The parent never touches the database. A child that does, the relay or `run_teller`, reads the pauses each second and
sends them over a socket. The parent then leaves paused queues to the broker, and marks the messages that it gives to
the pool: a process of the pool lets such a job wait in the inbox.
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
from harness.store.pauses import Pause, What

log = logging.getLogger("harness")

#: Seconds between two looks at the pauses.
EVERY = 1.0
#: Seconds for which a worker that starts waits for the first news. Without PostgreSQL no job runs anyway.
FIRST = 3.0


class KnownPauses:
    """The pauses that this worker knows."""

    def __init__(self) -> None:
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        #: Has a child told anything yet?
        self.told = False
        #: For each kind the names, and whether the job is only slowed: then what the relay sends may run.
        self._names: dict[str, dict[str, bool]] = {}

    def open(self) -> None:
        """In the parent, before it forks who will tell."""
        self.close()
        # Each message arrives whole, or not at all: the next one says the same.
        self._sockets = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for each in self._sockets:
            each.setblocking(False)

    def close(self) -> None:
        """When the worker has ended."""
        for each in self._sockets or ():
            each.close()
        self._sockets, self.told, self._names = None, False, {}

    def tell(self, pauses: Sequence[Pause]) -> None:
        """In the child: tell the parent which pauses are in force. Never raises."""
        names: dict[str, dict[str, bool]] = {}
        for pause in pauses:
            names.setdefault(pause.what, {})[pause.name] = pause.rate is not None
        try:
            assert self._sockets is not None, "opened before the fork"
            self._sockets[1].send(json.dumps(names).encode())
        except BlockingIOError:
            pass  # the parent has not read the last ones yet
        except OSError as error:
            log.error("the worker can't be told of %d pauses: %s", len(pauses), error)

    def hear(self, timeout: float = 0.0) -> None:
        """In the parent: take what the child has told last. Waits for up to `timeout` seconds."""
        if self._sockets is None:
            return
        if timeout:
            select.select([self._sockets[0]], [], [], timeout)
        try:
            while data := self._sockets[0].recv(1_000_000):
                self._names, self.told = json.loads(data), True
        except BlockingIOError:
            pass

    @property
    def queues(self) -> frozenset[str]:
        """The queues that are not consumed."""
        return frozenset(self._names.get(What.queue, ()))

    def marked(self, received: BrokerMessage) -> BrokerMessage:
        """The message, with a mark if its job must wait."""
        if not self._names:
            return received
        headers = received.message.headers
        names = {
            What.job: received.header("task"),
            What.queue: received.message.queue,
            What.tenant: headers.get(TENANT),
            What.key: headers.get(ORDERING_KEY) or received.marks.get(ORDERED),
        }
        found = [self._names[what][name] for what, name in names.items() if name in self._names.get(what, ())]
        if not found or (all(found) and GENERATION in received.marks):
            return received
        return replace(received, marks=received.marks | {PAUSED: "yes"})


#: Of this process, if it is a worker's parent, or was forked from one.
KNOWN = KnownPauses()


def run_teller(harness: Runtime) -> None:
    """Beside a worker without a relay: tell it of the pauses, until SIGTERM."""
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    while True:
        try:
            with harness.database.begin("pauses") as session:
                pauses = harness.store.pauses.in_force(session, harness.settings.service)
            KNOWN.tell(pauses)
        except Exception as error:
            log.debug("the pauses can't be read now: %s", error)
        if stop.wait(EVERY):
            return

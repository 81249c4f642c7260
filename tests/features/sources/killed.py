"""Kill receivers between storing and acknowledging a message: `python -m tests.features.sources.killed TIMES`.

Each receiver is forked from this process to skip the imports, and gets SIGKILL once it has stored a new message. Prints
the number of receivers killed.
"""

import gc
import os
import signal
import sys
import threading
from collections.abc import Sequence

from sqlalchemy.orm import Session

from harness import Incoming
from harness.features.sources.queues import QueueSubscription
from harness.features.sources.receiver import Receiver
from harness.features.sources.source import chosen_sources
from harness.features.sources.subscription import HeldMessage
from tests.features.sources.app import harness, order


class Dying(QueueSubscription):
    """Kills the process before it acknowledges a new message."""

    is_new = False

    def acknowledge(self, messages: Sequence[HeldMessage]) -> None:
        if self.is_new:
            os.kill(os.getpid(), signal.SIGKILL)
        super().acknowledge(messages)


def child() -> None:
    harness.database.forked()
    subscription = Dying(harness, chosen_sources(harness, ["orders"]), "dying", prefetch=1)

    def listen(event: object) -> None:
        subscription.is_new = type(event).__name__ == "MessageReceived"

    harness.events.subscribe(listen)
    stop = threading.Event()
    signal.alarm(60)
    Receiver(harness, subscription).run(stop)


def warm_up() -> None:
    """Import and compile up front, so that each child does not repeat it."""
    chosen_sources(harness, ["orders"])
    with harness.app.connection_for_read() as connection:
        connection.ensure_connection(max_retries=3)
    with Session(harness.database.engine) as session:
        harness.receive(session, order, Incoming(id="warm", arguments={"item": "tea"}))
        session.rollback()
    gc.freeze()


def main(times: int) -> None:
    warm_up()
    died = 0
    for _ in range(times):
        pid = os.fork()
        if not pid:
            child()
        _, status = os.waitpid(pid, 0)
        died += os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGKILL
    print(f"died={died}")


if __name__ == "__main__":
    main(int(sys.argv[1]))

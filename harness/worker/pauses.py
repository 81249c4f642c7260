"""Keep the worker's parent informed of pauses, without an extra query per job.

The poller reads the pauses every second. The parent stops consuming paused queues and marks other paused messages,
which a pool process then moves to the inbox or, for a plain task, the outbox.
"""

from collections.abc import Iterable
from dataclasses import replace

from harness.brokers.messages import GENERATION, ORDERED, ORDERING_KEY, PAUSED, TENANT, BrokerMessage, is_released
from harness.store.pauses import What, scoped_name

#: Seconds between queries for pauses.
EVERY = 1.0


class KnownPauses:
    """The latest pauses that this worker has read."""

    def __init__(self) -> None:
        #: Paused names by kind. True means throttled, in which case relayed messages may run.
        self._names: dict[str, dict[str, bool]] = {}

    def update(self, pauses: Iterable[tuple[str, str, float | None]]) -> None:
        """Replace the pauses, each given as its kind, stored name and rate. Safe to call from another thread."""
        names: dict[str, dict[str, bool]] = {}
        for what, name, rate in pauses:
            names.setdefault(what, {})[name] = rate is not None
        self._names = names

    def __bool__(self) -> bool:
        return bool(self._names)

    @property
    def queues(self) -> frozenset[str]:
        """The queues that are not consumed."""
        return frozenset(self._names.get(What.queue, ()))

    def marked(self, received: BrokerMessage) -> BrokerMessage:
        """Return the message, marked if its job is paused."""
        if not self._names:
            return received
        headers = received.message.headers
        tenant = headers.get(TENANT)
        key = headers.get(ORDERING_KEY) or received.marks.get(ORDERED)
        targets = [(What.job, received.header("task")), (What.queue, received.message.queue), (What.tenant, tenant)]
        if key:
            targets += [(What.key, key), (What.key, scoped_name(key, tenant))]
        if not self._holds(targets, has_waited=GENERATION in received.marks):
            return received
        return replace(received, marks=received.marks | {PAUSED: "yes"})

    def holds_task(self, task: str, received: BrokerMessage, *, by_name_only: bool) -> bool:
        """Return whether a plain task is paused."""
        headers = received.message.headers
        targets = [(What.job, task), (What.queue, received.message.queue), (What.tenant, headers.get(TENANT))]
        has_waited = GENERATION in received.marks or is_released(headers)
        return self._holds(targets[:1] if by_name_only else targets, has_waited=has_waited)

    def _holds(self, targets: Iterable[tuple[What, object]], *, has_waited: bool) -> bool:
        paused = self._names
        found = [paused[what][name] for what, name in targets if isinstance(name, str) and name in paused.get(what, ())]
        return bool(found) and not (all(found) and has_waited)


KNOWN = KnownPauses()

"""Pass the messages that were sent in a transaction through their exchanges."""

import time

from harness.brokers.outbox import UNROUTED
from harness.relay.feeds import Feeds
from harness.relay.ownership import build_claims
from harness.runtime import Runtime
from harness.worker.sidecars.forwarder import Forwarder

#: Seconds between looks at the services without workers.
OTHERS_EVERY = 5.0


class Router:
    """Routes this service's messages, and those of the services that have never had a worker to do so."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self._own = Forwarder(harness, only=UNROUTED)
        self._others: dict[str, Forwarder] = {}
        self._others_at = 0.0

    def __call__(self, *, has_due_rows: bool = True) -> int:
        """Route a batch for each service that is due, and return the number of messages. Raises DatabaseUnavailable."""
        count = self._own() if has_due_rows else 0
        if (now := time.monotonic()) < self._others_at:
            return count
        self._others_at = now + OTHERS_EVERY
        for service in self._find_services_without_workers():
            if service not in self._others:
                self._others[service] = Forwarder(self.harness, only=UNROUTED, service=service)
            if routed := self._others[service]():
                count += routed
                self._others_at = now
        return count

    def _find_services_without_workers(self) -> list[str]:
        tables = self.harness.store.tables
        query = f"""SELECT ARRAY(
            SELECT name FROM unnest(CAST(%(senders)s AS text[])) name
            WHERE NOT {build_claims(tables, "name")})"""
        with self.harness.database.autocommit("find_senders") as sql:
            own = self.harness.settings.service
            others = [name for name in self.harness.store.get(Feeds).senders.find(sql) if name != own]
            return list(sql.first_row(query, {"senders": others})[0]) if others else []

"""A worker's part in the election of those that run the service's sidecars (see `assignment`)."""

import math
import time
from collections.abc import Collection
from uuid import uuid4

from harness.db.pooling.shared_connection import autocommit
from harness.relay.catalog import PUBLISH_EVERY, Catalog
from harness.runtime import Runtime
from harness.worker.extensions import get_extensions
from harness.worker.sidecars.assignment import RoleLease, choose_lease
from harness.worker.sidecars.queries import TTL, PollResult, RoleLeases
from harness.worker.sidecars.relay import get_caps

#: Seconds between renewals of a worker's leases.
RENEW_EVERY = 1.5
#: Seconds after an outage before a worker claims a lease. All of them have expired by then, so the holders go first.
CLAIM_DELAY = 3.0


def get_roles(harness: Runtime) -> dict[str, frozenset[str]]:
    """Return the sidecars that this worker may run, each with the abilities that other workers might lack."""
    abilities = {role: sidecar.list_abilities(harness) for role, sidecar in get_extensions(harness).sidecars.items()}
    return {role: found for role, found in abilities.items() if found is not None}


class Candidate:
    """One run of the worker with the node name `worker`. Its methods raise the database's errors."""

    def __init__(self, harness: Runtime, worker: str) -> None:
        self.harness = harness
        self.worker = worker
        self.id = uuid4().hex
        self._leases = RoleLeases(harness.store, harness.settings.service)
        self._roles = get_roles(harness)
        self._size = harness.settings.elected
        self._held: set[RoleLease] = set()
        #: The roles in which this worker's sidecars are failing, or recently were.
        self.failing: Collection[str] = ()
        self._runs_all_roles = self._size is None
        self._renew_at = self._claim_after = self._publish_at = 0.0
        self._read_at = time.monotonic()
        self._queues: set[str] = set()

    @property
    def elected_roles(self) -> list[str]:
        """The sidecars that this worker should be running. An outage does not change them."""
        return [role for role in self._roles if self._runs_all_roles or any(lease.role == role for lease in self._held)]

    def read(self) -> PollResult:
        """Read the pauses and the leases, in one round trip."""
        last_read_at, self._read_at = self._read_at, -math.inf  # a failure counts as an outage
        began = time.monotonic()
        with autocommit(self.harness.database) as session:
            polled = self._leases.read(session, self.id if self._held else None)
        now = time.monotonic()
        self._leases.round_trip = now - began
        # A database that is always this slow must not postpone every claim.
        if last_read_at == -math.inf or (now - last_read_at > TTL / 2 and last_read_at >= self._claim_after):
            self._claim_after = now + CLAIM_DELAY
        self._read_at = now
        return polled

    def follow(self, taken: list[RoleLease] | None, *, is_starting: bool = False) -> None:
        """Renew, claim or give up leases according to those that `read` found `taken`.

        A worker that `is_starting` may be the replacement of one that has just died, so it examines the holders too.
        """
        self._runs_all_roles = taken is None or self._size is None
        if taken is None:
            return
        if self._roles and not self._runs_all_roles:
            self._update_leases(taken, is_starting)
        if time.monotonic() >= self._publish_at or self._queues != set(self.harness.app.amqp.queues.consume_from):
            self._publish_tasks()

    def _update_leases(self, taken: list[RoleLease], is_starting: bool) -> None:
        self._held = {lease for lease in taken if lease.holder == self.id}
        now = time.monotonic()
        if self._held and now >= self._renew_at:
            with autocommit(self.harness.database) as session:
                self._leases.renew(session, self.id)
            self._renew_at = now + RENEW_EVERY
        if is_starting or (self._choose(taken) != self._held and now >= self._claim_after):
            self._claim(is_starting)

    def resign(self) -> None:
        """Give up this worker's leases, so that others need not wait for them to expire."""
        if self._held:
            self._held = set()
            with autocommit(self.harness.database) as session:
                self._leases.resign(session, self.id)

    def _publish_tasks(self) -> None:
        harness = self.harness
        jobs = self.harness.jobs().keys()
        with autocommit(harness.database) as session:
            catalog = Catalog(harness.settings.schema_name, harness.settings.service)
            queues = [*harness.app.amqp.queues.consume_from]
            catalog.publish(session, get_caps(harness), jobs, harness.app.tasks.keys() - jobs, queues)
        self._queues = set(queues)
        self._publish_at = time.monotonic() + PUBLISH_EVERY

    def _choose(self, taken: Collection[RoleLease]) -> set[RoleLease]:
        wanted = (
            RoleLease(role, 0, self.id, abilities, role in self.failing) for role, abilities in self._roles.items()
        )
        return {lease for each in wanted if (lease := choose_lease(each, taken, self._size or 0))}

    def _claim(self, is_starting: bool) -> None:
        with self.harness.database.begin("election") as session:
            taken = self._leases.lock(session, self.id, is_starting=is_starting)
            chosen = self._choose(taken)
            if chosen != {lease for lease in taken if lease.holder == self.id}:
                self._leases.replace(session, self.id, self.worker, chosen)
        self._held = chosen

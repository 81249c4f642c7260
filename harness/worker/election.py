"""A worker's part in the election of those that run the service's sidecars (see `harness.core.election`)."""

import hashlib
import math
import time
from collections.abc import Collection
from uuid import uuid4

from harness.core.election import RoleLease, choose_lease
from harness.core.text import masked
from harness.db.shared_connection import autocommit
from harness.runtime import Runtime
from harness.store.catalog import PUBLISH_EVERY, Catalog
from harness.store.heartbeats import RECEIVER, RELAY, WATCH
from harness.store.seats import TTL, PollResult, RoleLeases
from harness.watch.alerts import needs_current_workers
from harness.watch.maintenance import get_replayable
from harness.worker.sidecars import get_caps

#: Seconds between renewals of a worker's leases.
RENEW_EVERY = 1.5
#: Seconds after an outage before a worker claims a lease. All of them have expired by then, so the holders go first.
CLAIM_DELAY = 3.0


def get_roles(harness: Runtime) -> dict[str, frozenset[str]]:
    """Return the sidecars that this worker may run, each with the abilities that other workers might lack."""
    settings, conf, roles = harness.settings, harness.app.conf, {}
    broker = f"{masked(str(conf.broker_write_url))} {(conf.broker_transport_options or {}).get('global_keyprefix')}"
    if settings.relay != "off":
        roles[RELAY] = frozenset([_digest(broker)])
    if settings.receive != "off" and harness.sources:
        roles[RECEIVER] = frozenset(
            f"{name} {_digest(f'{broker} {source.place}')}" for name, source in harness.sources.items()
        )
    if settings.watch != "off":
        roles[WATCH] = frozenset(
            [f"replay {name}" for name in get_replayable(harness)]
            + [f"remember {job.consumer}" for job in harness.jobs().values() if job.remember]
            + [f"alert {channel.label}" for channel in settings.alerts]
            + (["older releases"] if needs_current_workers(harness) else [])
            + [name for name in ("audit_head", "attach_store") if getattr(settings, name)]
        )
    return roles


def _digest(place: str) -> str:
    return hashlib.sha256(place.encode(errors="replace")).hexdigest()[:16]


class Candidate:
    """One run of the worker with the node name `worker`. Its methods raise the database's errors."""

    def __init__(self, harness: Runtime, worker: str) -> None:
        self.harness, self.worker, self.id = harness, worker, uuid4().hex
        self._leases, self._roles = RoleLeases(harness.store, harness.settings.service), get_roles(harness)
        self._size = harness.settings.elected
        self._held: set[RoleLease] = set()
        #: The roles in which this worker's sidecars are failing, or recently were.
        self.failing: Collection[str] = ()
        self._runs_all_roles = self._size is None
        self._renew_at = self._claim_after = self._publish_at = 0.0
        self._read_at = time.monotonic()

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
        if time.monotonic() >= self._publish_at:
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
        harness, jobs = self.harness, self.harness.jobs().keys()
        with autocommit(harness.database) as session:
            catalog = Catalog(harness.settings.schema_name, harness.settings.service)
            queues = harness.app.amqp.queues.consume_from
            catalog.publish(session, get_caps(harness), jobs, harness.app.tasks.keys() - jobs, queues)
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

"""Pause and resume jobs on behalf of one identity."""

from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial

from harness.core.errors import Refused
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator, Scope, Then, noop
from harness.ops.errors import NotFound, requiring_audit
from harness.ops.jobs import steer
from harness.ops.jobs.timeline import waiting
from harness.ops.letters.reading import MAX_COUNT
from harness.schema.tables import ALL_TENANTS
from harness.store.pauses import RATE, SEPARATOR, Pause, What, scoped_name
from harness.store.waiting import JobFilter


class Pausing(Collaborator):
    """Manage the pauses of jobs, queues, tenants and ordering keys."""

    def find(self) -> list[Pause]:
        """Return the active pauses that affect this identity, oldest first."""
        self.scope.require(Permission.view)
        found = steer.pauses(self.harness)
        if self.scope.tenants == ALL_TENANTS:
            return found
        return [
            each
            for each in found
            if each.what in (What.job, What.queue)
            or self.scope.may(Permission.view, each.name if each.what is What.tenant else each.tenant)
        ]

    def describe_paused_queues(self) -> str:
        """Name the queues that no worker consumes because they are paused, or return an empty string."""
        names = [pause.name for pause in self.find() if pause.what is What.queue]
        return f"No worker consumes a paused queue: {', '.join(names)}." if names else ""

    @requiring_audit()
    def pause(
        self,
        what: What,
        name: str,
        reason: str,
        *,
        until: datetime | float | None = None,
        rate: float | None = None,
        then: Then = noop,
    ) -> Pause:
        """Pause a job, queue, tenant or ordering key. See `steer.pause`.

        Without `platform`, the pause of an ordering key applies only to the caller's tenants that are using it.
        """
        scope = self._authorize_pause(what, name)
        tenants = Pausing(scope)._get_key_tenants(name) if what is What.key and not scope.sees_everything else [None]
        pause = partial(steer.pause, self.harness, what, reason=reason, actor=self.actor, until=until, rate=rate)
        return _for_tenants(pause, name, tenants, then)

    @requiring_audit()
    def resume(
        self, what: What, name: str, reason: str | None = None, *, rate: float = RATE, then: Then = noop
    ) -> Pause:
        """End a pause and release its jobs at `rate` per second."""
        scope = self._authorize_pause(what, name)
        tenants: list[str | None] = [None]
        if what is What.key:
            tenants = [each.tenant for each in Pausing(scope).find() if (each.what, each.name) == (what, name)]
            if not tenants:
                raise steer.NothingToResume(f"{what} {name!r} is not paused.")
        resume = partial(steer.resume, self.harness, what, actor=self.actor, reason=reason, rate=rate)
        return _for_tenants(resume, name, tenants, then)

    def _authorize_pause(self, what: What, name: str) -> Scope:
        scope = self.scope.narrowed(Permission.view, Permission.steer)
        if what in (What.job, What.queue):
            self.scope.require(Permission.steer, Permission.platform)
        elif what is What.tenant and not scope.may(Permission.steer, name):
            raise NotFound("No such tenant.")
        elif what is What.key and SEPARATOR in name:
            raise Refused(f"An ordering key that contains {SEPARATOR!r} cannot be paused.")
        return scope

    def _get_key_tenants(self, key: str) -> list[str | None]:
        """Return the tenants of a key's waiting jobs. Raises NotFound unless all of those jobs are in this scope."""
        with self.scope.begin() as session:
            rows = waiting(session, self.store, self.service, JobFilter(ordering_key=key), limit=MAX_COUNT)
            own = [
                row for row in self.scope.visible_jobs(session, rows) if self.scope.may(Permission.steer, row["tenant"])
            ]
            if not 0 < len(own) == len(rows) < MAX_COUNT:
                raise NotFound("No such ordering key.")
        return [*{row["tenant"] for row in own}]


def _for_tenants(action: Callable[..., Pause], name: str, tenants: Sequence[str | None], then: Then) -> Pause:
    """Pause or resume once per tenant. `then` runs in the last transaction."""
    for tenant in tenants[:-1]:
        action(scoped_name(name, tenant))
    return action(scoped_name(name, tenants[-1]), then=then)

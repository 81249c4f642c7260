"""Annotate and mute causes on behalf of one identity."""

from __future__ import annotations

from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.errors import Forbidden
from harness.ops.letters.cause_queries import Causes
from harness.ops.letters.causes import CauseReader
from harness.store.audit import Action


class CauseTriage(Collaborator):
    """Act on causes. `CauseReader` queries them."""

    def add_note(self, cause_id: int, note: str) -> None:
        """Add a note to a cause. Only identities that can read all of the author's tenants will see it."""
        CauseReader(self.scope.narrowed(Permission.replay)).get(cause_id)
        with self.scope.begin() as session:
            author = self.actor
            tenants = self.scope.tenants.names
            self.store.get(Causes).add_note(session, self.service, cause_id, author, check_reason(note), tenants)

    @property
    def may_mute(self) -> bool:
        """A cause's alert covers every tenant, including those that fail later, so muting it requires them all."""
        return self.scope.identity.tenants_for(Permission.view, Permission.replay).names is None

    def mute(self, cause_id: int, reason: str, seconds: float) -> None:
        """Suppress a cause's alerts for `seconds`. 0 ends the mute."""
        cause, reason = CauseReader(self.scope).get(cause_id), check_reason(reason)
        if not self.may_mute:
            raise Forbidden(Permission.replay, "for all tenants")
        with self.scope.begin() as session:
            if seconds:
                self.store.get(Causes).mute(session, self.service, cause_id, self.actor, reason, seconds)
            else:
                self.store.get(Causes).unmute(session, self.service, cause_id)
            self.scope.audit_action(session, Action.muted, reason, cause_id=cause_id, task=cause.task, seconds=seconds)

    def update(self) -> None:
        """Bring the cause counters up to date without waiting for the watch process."""
        with self.scope.begin_with(self.store.get(Causes)) as session:
            self.store.get(Causes).count(session, self.service)

"""Read, retry and mute alerts."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.alerts.queries import ALL, Alerts
from harness.ops.errors import NotFound
from harness.ops.letters.cause_queries import Causes
from harness.ops.letters.replay import check_reason
from harness.schema import capabilities
from harness.store.audit import Action


class Alerting(Collaborator):
    """Manage alerts. They cover every tenant, so this requires `platform` and access to every level."""

    def summary(self) -> tuple[dict[str, datetime], list[tuple[str, int, str]]]:
        """Return open alerts by subject, and each channel's undelivered count and last error.

        Alerts cover all tenants, so both are empty unless the identity sees every row.
        """
        if not self.scope.sees_everything:
            return {}, []
        alerts = self.store.get(Alerts)
        with self.scope.begin() as session:
            if not capabilities.has(session, alerts.deliveries, "SELECT"):
                return {}, []
            opened = {subject: row["opened_at"] for subject, row in alerts.open(session, self.service).items()}
            lost = [(row.channel, row.messages, str(row.error)) for row in alerts.undelivered(session, self.service)]
        return opened, lost

    def find(self, *, closed: bool = False, limit: int = 50) -> list[dict[str, Any]]:
        """Return open and undelivered alerts, newest first. `closed` includes resolved ones."""
        self.scope.require_everything(Permission.view_payload)
        with self.scope.begin() as session:
            capabilities.require(session, self.store.get(Alerts).deliveries, "SELECT", feature="Listing alerts")
            return self.store.get(Alerts).find(session, self.service, closed=closed, limit=limit)

    def retry(self, ids: Sequence[int] = ()) -> int:
        """Make the undelivered notifications of these alerts, or of all, due now. Return their number."""
        with self.scope.begin_with(self.store.get(Alerts), Permission.replay) as session:
            return self.store.get(Alerts).retry(session, self.service, ids)

    def mute(self, ids: Sequence[int], reason: str, seconds: float) -> None:
        """Mute these open alerts, or the whole service, for `seconds`. 0 ends the mute."""
        mute = (self.actor, check_reason(reason), seconds)
        with self.scope.begin_with(self.store.get(Alerts), Permission.replay) as session:
            subjects = {
                row["id"]: subject for subject, row in self.store.get(Alerts).open(session, self.service).items()
            }
            if unknown := [str(each) for each in ids if each not in subjects]:
                raise NotFound(f"No open alert has the ID {', '.join(unknown)}. Nothing was done.")
            for subject in [subjects[each] for each in ids] or [ALL]:
                kind, _, cause_id = subject.partition(":")
                if kind in ("cause", "surfaced"):
                    self.store.get(Causes).mute(session, self.service, int(cause_id), *mute)
                else:
                    self.store.get(Alerts).mute(session, self.service, subject, *mute)
                self.scope.audit_action(session, Action.muted, reason, subject=subject, seconds=seconds)

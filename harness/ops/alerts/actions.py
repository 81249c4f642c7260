"""Read, retry and mute alerts."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any

from sqlalchemy import text

from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator
from harness.ops.alerts.hung import HungJob, find_hung
from harness.ops.alerts.missed import WatchedEntries, WatchedEntry
from harness.ops.alerts.queries import ALL, Alerts
from harness.ops.errors import NotFound
from harness.ops.letters.cause_queries import Causes
from harness.schema import capabilities
from harness.store.audit import Action
from harness.store.state import Classifier
from harness.store.waiting import MAX_COUNTED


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

    def find_open(self) -> dict[str, Any]:
        """Return the rows of the open alerts by subject. It is empty unless the identity sees every row."""
        if not self.scope.sees_everything:
            return {}
        alerts = self.store.get(Alerts)
        with self.scope.begin() as session:
            return alerts.open(session, self.service) if capabilities.has(session, alerts.alerts, "SELECT") else {}

    def find_hung(self, limit: int) -> list[tuple[HungJob, int]]:
        """Return the idlest hung jobs, each with the number of jobs that wait for its locks, limits and keys.

        It is empty unless the identity sees every row. The job IDs are empty without `view_payload`.
        """
        if not self.scope.sees_everything:
            return []
        with self.scope.begin() as session:
            behind = Classifier.of(session, self.store.tables).select_waiting_behind()
            query = text(f"SELECT count(*) FROM ({behind} LIMIT {MAX_COUNTED}) behind")
            found = []
            for job in find_hung(session, self.harness)[:limit]:
                values = {"service": self.service, "consumer": f"{self.service}/{job.task}", "job_id": job.job_id}
                shown = job if self.scope.may(Permission.view_payload, job.tenant) else replace(job, job_id="")
                found.append((shown, session.execute(query, values).scalar_one()))
        return found

    def find_missed(self) -> list[WatchedEntry]:
        """Return the overdue entries of the beat schedule. It is empty unless the identity sees every row."""
        if not self.scope.sees_everything:
            return []
        with self.scope.begin() as session:
            entries = self.store.get(WatchedEntries).read(session, self.service)
        return [entry for entry in entries.values() if entry.is_overdue]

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

"""Reschedule and cancel jobs on behalf of one identity."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from harness.admin import steer
from harness.admin.errors import Forbidden, NotFound, requiring_audit
from harness.admin.history import waiting
from harness.admin.identity import Permission
from harness.admin.scope import Collaborator, Then, noop
from harness.core.errors import Refused
from harness.core.outcome import Dead


class JobSteering(Collaborator):
    """Act on jobs that have not finished."""

    @requiring_audit()
    def run_now(
        self, job_ids: Sequence[str] | None, reason: str | None = None, *, task: str | None = None, then: Then = noop
    ) -> list[str]:
        """Make waiting jobs due now, and return the IDs changed. `job_ids=None` means every job of `task`."""
        options = self._authorize_jobs(job_ids, task)
        return steer.run_now(self.harness, self.actor, job_ids=job_ids, reason=reason, then=then, **options)

    @requiring_audit()
    def postpone(
        self,
        job_ids: Sequence[str],
        until: datetime | float,
        reason: str | None = None,
        *,
        task: str | None = None,
        then: Then = noop,
    ) -> list[str]:
        """Delay waiting jobs until a time, or by seconds from now, and return the IDs changed."""
        options = self._authorize_jobs(job_ids, task) | {"until": until, "reason": reason}
        if isinstance(until, datetime) and until.astimezone(UTC) < datetime.now(UTC):
            raise Refused(f"Cannot postpone to a time in the past, got {until:%Y-%m-%d %H:%M %Z}. Nothing was changed.")
        return steer.postpone(self.harness, job_ids, self.actor, then=then, **options)

    @requiring_audit()
    def cancel(self, job_id: str, reason: str, *, task: str | None = None, then: Then = noop) -> list[Dead]:
        """Turn a waiting job into a `revoked` dead letter."""
        options = self._authorize_jobs([job_id], task) | {"then": lambda session: then(session, None)}
        return steer.cancel(self.harness, job_id, self.actor, reason, **options)

    @requiring_audit()
    def resend(self, queue: str | None = None) -> list[str]:
        """Publish sent jobs again after the broker lost its messages, and return their IDs."""
        self.scope.require_everything(Permission.steer)
        return steer.resend(self.harness, self.actor, queue=queue)

    def _authorize_jobs(self, job_ids: Sequence[str] | None, task: str | None) -> dict[str, Any]:
        """Check that each ID names one tenant's job, and return the options that confine the write to it."""
        scope = self.scope.narrowed(Permission.view, Permission.steer)
        if job_ids is None and not scope.sees_all_levels:
            raise Forbidden(Permission.steer, "at every level")
        with scope.begin() as session:
            for job_id in job_ids or ():
                found = waiting(
                    session, self.store, self.service, tenants=scope.tenants, job_id=job_id, limit=None, messages=True
                )
                rows = [row for row in found if task in (None, row["task"])]
                if not scope.sees_everything and (not rows or len(scope.visible_jobs(session, rows)) < len(rows)):
                    raise NotFound("No such job.")
                if len({row["tenant"] for row in rows}) > 1:
                    tasks = ", ".join(sorted(repr(row["task"]) for row in rows))
                    raise Refused(f"Several tenants have a job {job_id!r}. Specify its task: {tasks}.")
        return {"task": task, "tenants": scope.tenants}

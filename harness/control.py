"""`status()`, `cancel()` and `dead_letters()`, for an application's own code. Each is loaded on first use."""

from __future__ import annotations

from collections.abc import Iterable
from types import EllipsisType
from typing import TYPE_CHECKING, Any
from uuid import UUID
lazy import asyncio

from harness.arguments.message import job_key
from harness.core.errors import UsageError
from harness.core.job_ids import JobId
from harness.runtime import Runtime
lazy from harness.ops.jobs.cancel import cancel_job
lazy from harness.ops.jobs.status import build_ambiguity_error, find_statuses
lazy from harness.ops.jobs.terminate import terminate_for_application
lazy from harness.ops.letters.client import DeadLetterClient
lazy from harness.ops.request import read_job_id, read_task, read_tenant, read_text
lazy from harness.schema.tables import ALL_TENANTS, Tenants
lazy from harness.transaction.transaction import suspended

if TYPE_CHECKING:
    from harness.outcomes.status import Cancellation, JobStatus

Tenant = str | int | UUID | None


class Controls(Runtime):
    """The methods of `Harness` that read a job's status, cancel it and review its dead letter."""

    def status(self, job_id: JobId, *, tenant: Tenant = None, task: Any = None) -> JobStatus | None:
        """Read a job's committed state, progress and result.

        Args:
            job_id: The job's ID, such as `export.delay(7).id`.
            tenant: Treat any job that is not known to be this tenant's as unknown.
            task: A job or its name. Required only if several tasks have used the ID.

        Returns:
            The status, or None if the job is unknown. Without `status=True`, a job is unknown while it is in the broker
            and during its first attempt.

        Raises:
            UsageError: An argument is invalid, or several tasks have used the ID.
            HarnessError: PostgreSQL is unavailable.
        """
        return next(iter(self.status_many([job_id], tenant=tenant, task=task).values()), None)

    def status_many(self, job_ids: Iterable[JobId], *, tenant: Tenant = None, task: Any = None) -> dict[str, JobStatus]:
        """Read the status of many jobs with one query.

        Args:
            job_ids: The jobs' IDs.
            tenant, task: As for `status`.

        Returns:
            The statuses by the text of their IDs, in the given order. Unknown jobs are left out.

        Raises:
            UsageError: As for `status`.
        """
        if isinstance(job_ids, str | bytes):
            raise UsageError("status_many() takes a list of job IDs. For one ID, call status().")
        keys = {job_id: job_key(job_id, b"") for job_id in map(read_job_id, job_ids)}
        found: dict[str, JobStatus] = {}
        with suspended():
            statuses = find_statuses(self, keys, tenants=_get_scope(tenant), task=read_task(task))
        for status in statuses:
            if found.setdefault(status.job_id, status) is not status:
                raise build_ambiguity_error(status.job_id, (s.task for s in statuses if s.job_id == status.job_id))
        return {job_id: found[key] for job_id, key in keys.items() if key in found}

    def cancel(
        self,
        job_id: JobId,
        *,
        tenant: Tenant = None,
        task: Any = None,
        actor: str = "application",
        reason: str = "no reason given",
        terminate: bool = False,
    ) -> Cancellation | None:
        """Cancel a waiting or running job. It becomes a `revoked` dead letter, which can be replayed.

        The cancellation commits immediately, independently of the caller's transaction.

        Args:
            job_id, tenant, task: As for `status`.
            actor: The name of the user or system, for the dead letter and the audit log.
            reason: The explanation, recorded with `actor`.
            terminate: End a running job's process, with SIGTERM and five seconds later SIGKILL, and wait up to 20
                seconds for its outcome. This needs the prefork pool.

        Returns:
            "cancelled" if nothing past the job's last checkpoint will commit, "requested" if it is running and cannot
            promise that, "too_late" if it has succeeded or failed, and None if it is unknown.
            With `terminate`, "terminated" if its process was signalled and it is now a dead letter, but "requested" if
            a statement outside the job's transaction has survived.

        Raises:
            UsageError: As for `status`.
            HarnessError: With `terminate`: the job's pool cannot terminate it, or its worker did not answer.
        """
        actor, reason = read_text(actor, "actor"), read_text(reason, "reason")
        cancel = terminate_for_application if terminate else cancel_job
        with suspended():
            return cancel(self, read_job_id(job_id), actor, reason, task=read_task(task), tenants=_get_scope(tenant))

    def dead_letters(
        self, *, tenant: str | int | UUID | EllipsisType = ..., actor: str = "application"
    ) -> DeadLetterClient:
        """Give your own code access to dead letters. This checks no permissions, so authorise the user first.

        Args:
            tenant: Treat any dead letter that is not this tenant's as unknown. Leave it out to reach them all.
            actor: The name of the user or system, for the audit log.

        Returns:
            An object that lists, counts, reads, replays and discards them. It holds no connection.

        Raises:
            UsageError: An argument is None or empty. A user without a tenant therefore never sees everything.
        """
        return DeadLetterClient(self, read_text(actor, "actor"), None if tenant is ... else read_tenant(tenant))

    async def astatus(self, job_id: JobId, *, tenant: Tenant = None, task: Any = None) -> JobStatus | None:
        """Like `status`, without blocking the event loop."""
        return await asyncio.to_thread(self.status, job_id, tenant=tenant, task=task)

    async def astatus_many(
        self, job_ids: Iterable[JobId], *, tenant: Tenant = None, task: Any = None
    ) -> dict[str, JobStatus]:
        """Like `status_many`, without blocking the event loop."""
        return await asyncio.to_thread(self.status_many, job_ids, tenant=tenant, task=task)

    async def acancel(
        self,
        job_id: JobId,
        *,
        tenant: Tenant = None,
        task: Any = None,
        actor: str = "application",
        reason: str = "no reason given",
        terminate: bool = False,
    ) -> Cancellation | None:
        """Like `cancel`, without blocking the event loop."""
        return await asyncio.to_thread(
            self.cancel, job_id, tenant=tenant, task=task, actor=actor, reason=reason, terminate=terminate
        )


def _get_scope(tenant: object) -> Tenants:
    if tenant is None:
        return ALL_TENANTS
    return Tenants(frozenset([read_tenant(tenant, may_be_empty=True)]), unowned=False)

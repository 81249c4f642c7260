"""Queries that earlier releases offered on `harness.store`, and that have moved."""

from collections.abc import Sequence
from datetime import datetime
from pkgutil import resolve_name
from typing import Any

from sqlalchemy.orm import Session

from harness.core.state import Wait
from harness.schema.tables import ALL_TENANTS, PageCursor, Tenants, tables_of
from harness.store.fence import Fence
from harness.store.fence_pruning import FencePruning
from harness.store.inbox import Inbox, InboxRow
from harness.store.waiting import JobFilter, Rescheduled, WaitCount, WaitingJobs


def build_filter(*, job_id: str | None = None, kind: str | None = None, **fields: Any) -> JobFilter:
    """Translate the keyword arguments that `JobFilter` has replaced."""
    kinds = () if kind is None else (Wait(kind),)
    return JobFilter(kinds, job_ids=None if job_id is None else (job_id,), **fields)


def to_overview(rows: list[dict[str, Any]], *, messages: bool) -> list[dict[str, Any]]:
    """Leave out the keys that `Inbox.overview` did not return."""
    omitted = ("current",) if messages else ("current", "message", "cursor", "correlation_id")
    return [{name: value for name, value in row.items() if name not in omitted} for row in rows]


def waits(session: Session, schema: str, service: str, tenants: Tenants) -> list[WaitCount]:
    """Deprecated. Use `store.waiting.count`."""
    return list(WaitingJobs(tables_of(schema)).count(session, service, tenants, limit=100_000).values())


class FenceWithOldMethods(Fence, FencePruning):
    """`Fence`, with the methods that have moved to `FencePruning`."""


class InboxWithOldMethods(Inbox):
    """`Inbox`, with the methods that have moved elsewhere."""

    def overview(
        self,
        session: Session,
        service: str,
        *,
        limit: int | None = 50,
        after: PageCursor | None = None,
        messages: bool = False,
        **which: Any,
    ) -> list[dict[str, Any]]:
        """Deprecated. Use `store.waiting.find`."""
        rows = self._jobs.find(session, service, build_filter(**which), limit=limit, after=after)
        return to_overview(rows, messages=messages)

    def reschedule(
        self,
        session: Session,
        service: str,
        until: datetime | float = 0.0,
        *,
        job_ids: Sequence[str] | None = None,
        task: str | None = None,
        tenants: Tenants = ALL_TENANTS,
    ) -> list[Rescheduled]:
        """Deprecated. Use `store.waiting.reschedule`."""
        which = JobFilter(job_ids=None if job_ids is None else tuple(job_ids), task=task, tenants=tenants)
        return self._jobs.reschedule(session, service, which, until)

    def lease_due(self, session: Session, service: str, **options: Any) -> list[InboxRow]:
        """Deprecated. The relay leases rows with its own `Dispatch`."""
        rows: list[InboxRow] = resolve_name("harness.relay.leasing:Dispatch")(self).lease(session, service, **options)
        return rows

    @property
    def _jobs(self) -> WaitingJobs:
        return WaitingJobs(tables_of(str(self.table.schema)))

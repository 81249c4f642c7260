"""The access rules behind every read and action: permissions, tenants, clearance and the auditing of reads."""

import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from typing import Any, Self

from sqlalchemy import insert, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments.message import build_view
from harness.core.errors import TablesUnusable
from harness.db.database import Database, enter_reconnecting
from harness.db.dbapi.direct import DirectSql
from harness.db.errors import sqlstate
from harness.ops.access.clearance import Clearance, JobData
from harness.ops.access.identity import HIGHEST, Identity, Permission
from harness.ops.cache import GRACE, QueryCache
from harness.ops.errors import Forbidden, NotFound, QueryTimeout, requiring_audit
from harness.runtime import Runtime
from harness.schema.capabilities import GRANT_ADVICE
from harness.schema.tables import ALL_TENANTS
from harness.store.audit import Action
from harness.store.dead_letter_search import Filter, Summary
from harness.store.dead_letters import DeadLetter
from harness.store.waiting import JobFilter

#: Default time limit in seconds for a statement, and for a scan past hidden rows.
TIMEOUT = 10
#: Minimum seconds before `NotFound` is raised to an identity with limited clearance, so that timing reveals nothing.
NOT_FOUND_AFTER = 0.1
#: Rows whose levels are resolved in one call.
BATCH = 200
QUERY_CANCELED = "57014"
#: These queries are too short for JIT compilation to pay off.
_CONFIGURE = "SELECT set_config('statement_timeout', %(timeout)s, true), set_config('jit', 'off', true)"

#: Called inside an action's transaction with its result.
Then = Callable[[Session, Any], None]


def noop(session: Session, result: Any) -> None:
    """Add nothing to an action's transaction."""


class Scope:
    """The part of a service that one identity may access.

    Args:
        harness: The service.
        identity: The caller.
        database: A connection pool to use instead of the harness's.
        cache: A cache shared between callers with the same rights.
        timeout: Time limit for queries in seconds. 0 disables it.
    """

    def __init__(
        self,
        harness: Runtime,
        identity: Identity,
        database: Database | None = None,
        cache: QueryCache | None = None,
        *,
        timeout: int = TIMEOUT,
    ) -> None:
        self.harness = harness
        self.identity = identity
        self.cache = cache
        self.timeout = timeout
        self.database = database or harness.database
        self.service = harness.settings.service
        self.store = harness.store
        self.clearance = Clearance(harness)
        #: If set, the reads that need no further audit entry. Each audited read is added.
        self.audited: set[Hashable] | None = None
        #: The transaction that `begin` provides, within `snapshot`.
        self._shared: Session | None = None
        self._limit_to(Permission.view)

    def _limit_to(self, *permissions: Permission) -> None:
        self.permissions = permissions
        self.tenants = self.identity.tenants_for(*permissions)
        cleared = self.identity.tenants_for(*permissions, clearance=HIGHEST)
        self.sees_all_levels = not self.clearance.is_on or cleared == self.tenants
        self.sees_everything = self.sees_all_levels and self.tenants == ALL_TENANTS

    def narrowed(self, *permissions: Permission) -> Self:
        """Return a copy that sees only the rows to which `permissions` also apply. Raises Forbidden."""
        self.require(*permissions)
        scope = copy(self)
        scope._limit_to(*self.permissions, *permissions)
        return scope

    def only(self, permission: Permission) -> Self:
        """Return a copy that sees the rows to which `permission` applies, with or without `view`. Raises Forbidden."""
        self.require(permission)
        scope = copy(self)
        scope._limit_to(permission)
        return scope

    def require(self, *permissions: Permission) -> None:
        """Raise Forbidden unless the identity has these permissions; with `platform`, for every tenant."""
        for permission in permissions:
            if not self.identity.may(permission):
                raise Forbidden(permission)
        if Permission.platform in permissions and self.identity.tenants_for(*permissions) != ALL_TENANTS:
            raise Forbidden(Permission.platform)

    def may(self, permission: Permission, tenant: str | None) -> bool:
        """Return whether a permission applies to all of a tenant's rows in this scope."""
        needed = self.identity.clearance_for(tenant, *self.permissions) if self.clearance.is_on else 0
        return self.identity.clearance_for(tenant, permission) >= max(needed, 0)

    def cached[T](self, query: Callable[[], T], *key: Hashable, grace: float = GRACE) -> T:
        """Run `query` through the cache. Results that depend on data levels are never cached."""
        if self.cache is None or not self.sees_all_levels:
            return query()
        return self.cache.get((*key, self.permissions, replace(self.identity, name="")), query, grace)

    def uncached(self) -> Self:
        """Return a copy that reads everything afresh."""
        scope = copy(self)
        scope.cache = None
        return scope

    @contextmanager
    def snapshot(self) -> Iterator[Self]:
        """Provide an uncached copy whose transactions are all one, and so see the same moment.

        Raises DatabaseUnavailable if it changes a row that another transaction has changed since.
        """
        scope = self.uncached()
        with self.begin(is_snapshot=True) as scope._shared:
            yield scope

    @contextmanager
    def begin(self, *, is_snapshot: bool = False) -> Iterator[Session]:
        """Open a transaction with the statement timeout. Raises QueryTimeout or AuditUnavailable."""
        if self._shared is not None:
            yield self._shared
            return
        until = time.monotonic() + (0.0 if self.sees_all_levels else NOT_FOUND_AFTER)
        try:
            with requiring_audit(), enter_reconnecting(lambda: self._begin(is_snapshot)) as session:
                yield session
        except NotFound:
            time.sleep(max(0.0, until - time.monotonic()))
            raise
        except DBAPIError as error:
            if sqlstate(error) != QUERY_CANCELED:
                raise
            raise self._timed_out() from error

    @contextmanager
    def _begin(self, is_snapshot: bool) -> Iterator[Session]:
        with self.database.begin("console") as session:
            if is_snapshot:
                session.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
            DirectSql.of(session).first_row(_CONFIGURE, {"timeout": f"{self.timeout:d}s"})  # travels with BEGIN
            yield session

    def require_everything(self, *permissions: Permission) -> None:
        """Raise Forbidden unless `permissions` and `platform` apply to every row, at every level."""
        if not self.narrowed(Permission.view, Permission.platform, *permissions).sees_everything:
            raise Forbidden(Permission.platform, "at every level")

    @contextmanager
    def begin_with(self, tables: Any, *permissions: Permission) -> Iterator[Session]:
        """Authorise, and open a transaction on a part of the store that a restricted role may not use."""
        self.require_everything(*permissions)
        with self.begin() as session:
            if not tables.exists(session):
                raise TablesUnusable(f"This database role may not use the tables. {GRANT_ADVICE}")
            yield session

    def is_read_only(self) -> bool:
        """Return whether the connection is to a standby, or its role or transactions may not write the audit log."""
        query = text(
            "SELECT current_setting('transaction_read_only')::boolean OR NOT has_table_privilege(:table, 'INSERT')"
        )
        with self.begin() as session:
            return bool(session.scalar(query, {"table": self.store.audit.table.fullname}))

    def _timed_out(self) -> QueryTimeout:
        return QueryTimeout(f"The query did not finish within {self.timeout} s. Narrow the filter.")

    def for_filter(self, which: Filter) -> Self:
        """Return the scope of a search. Matching on content would disclose it, so that requires `view_payload`."""
        self.require(Permission.view)
        by_content = which.error or which.arguments or which.id_prefix or which.any_argument
        return self.narrowed(Permission.view_payload) if by_content else self

    def for_jobs(self, which: JobFilter) -> Self:
        """Return the scope of a search for waiting jobs."""
        return self.narrowed(Permission.view, *[Permission.view_payload] * which.is_by_content)

    def summaries(self, session: Session, which: Filter, **options: Any) -> list[Summary]:
        """Return matches in this scope's tenants, whatever their level."""
        return self.store.dead_letters.search.summaries(
            session, self.service, replace(which, tenants=self.tenants), **options
        )

    def visible_by_id(self, session: Session, ids: Iterable[int | None]) -> dict[int, Summary]:
        """Return the visible dead letters among `ids`."""
        wanted = tuple({each for each in ids if each is not None})
        found = self.summaries(session, Filter(ids=wanted), limit=None) if wanted else []
        return {each.id: each for each in self.visible(session, found)}

    def load(self, session: Session, letter_id: int, *permissions: Permission) -> tuple[Summary, DeadLetter]:
        """Load a dead letter. Raises NotFound if it is hidden, and Forbidden if `permissions` do not apply to it."""
        self.require(Permission.view, *permissions)
        summary = self.visible_by_id(session, [letter_id]).get(letter_id)
        letter = self.store.dead_letters.get(session, self.service, letter_id) if summary else None
        if summary is None or letter is None:
            raise NotFound("No such dead letter.")
        for permission in permissions:
            if not self.may(permission, letter.tenant) and not self.narrowed(permission).visible_by_id(
                session, [letter_id]
            ):
                raise Forbidden(permission, "for this dead letter")
        return summary, letter

    def visible(self, session: Session, letters: list[Summary]) -> list[Summary]:
        data = (
            self.clearance.data(each.id, each.task, each.job_id, each.tenant, each.arguments, each.headers)
            for each in letters
        )
        return self._cleared(session, letters, data)

    def visible_jobs(self, session: Session, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        data = (
            self.clearance.data(
                index, row["task"], row["job_id"], row["tenant"], build_view(row["message"]), row["message"].headers
            )
            for index, row in enumerate(rows)
        )
        return self._cleared(session, rows, data)

    def with_visible_letter(self, session: Session, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        visible = self.visible_by_id(session, (row["letter_id"] for row in rows))
        return [row for row in rows if row["letter_id"] in visible]

    def _cleared[T](self, session: Session, rows: list[T], data: Iterable[JobData]) -> list[T]:
        if self.sees_all_levels or not rows:
            return rows
        jobs = list(data)
        levels = self.clearance.levels(session, jobs)
        return [
            row
            for row, job in zip(rows, jobs, strict=True)
            if levels[job.id] <= self.identity.clearance_for(job.tenant, *self.permissions)
        ]

    def scan[T](
        self,
        session: Session,
        fetch: Callable[[T | None, int], list[T]],
        visible: Callable[[Session, list[T]], list[T]],
        limit: int,
    ) -> list[T]:
        """Collect `limit` visible rows, skipping any number of hidden ones. `fetch(last, size)` reads a batch."""
        if self.sees_all_levels:
            return fetch(None, limit)
        deadline = time.monotonic() + self.timeout
        batch = fetch(None, BATCH)
        found = list(visible(session, batch))
        while len(batch) == BATCH and len(found) < limit:
            if self.timeout and time.monotonic() > deadline:
                raise self._timed_out()
            batch = fetch(batch[-1], BATCH)
            found += visible(session, batch)
        return found[:limit]

    def audit_action(self, session: Session, action: Action, reason: str | None, **details: Any) -> None:
        """Record an action that is about no single job."""
        actor = self.identity.name
        self.store.audit.write(
            session, service=self.service, actor=actor, action=action, reason=reason, details=details
        )

    def audit_read(self, session: Session, letter: DeadLetter, *, reveal: bool = False) -> None:
        action = Action.revealed if reveal else Action.viewed
        if self.note_read(action, letter.id, letter.replays):
            self.store.dead_letters.audit_action(
                session, letter, self.identity.name, action, str(letter.reason), status=letter.status
            )

    def note_read(self, *what: Hashable) -> bool:
        """Remember a read, and return whether it needs an audit entry."""
        if self.audited is None:
            return True
        is_new = what not in self.audited
        self.audited.add(what)
        return is_new

    def audit_list(
        self, session: Session, key: str, rows: Iterable[tuple[str | None, Any]], *, reveal: bool = False
    ) -> None:
        """Record that the payloads of these (tenant, ID) pairs were read. Each tenant gets its own entry."""
        by_tenant = defaultdict(list)
        for tenant, row_id in rows:
            if self.may(Permission.view_payload, tenant) and self.note_read(key, tenant, row_id, reveal):
                by_tenant[tenant].append(row_id)
        if by_tenant:
            action = Action.revealed if reveal else Action.viewed
            common: dict[str, Any] = {"service": self.service, "actor": self.identity.name, "action": str(action)}
            entries = [common | {"tenant": tenant, "details": {key: ids}} for tenant, ids in by_tenant.items()]
            session.execute(insert(self.store.audit.table), entries)


class Collaborator:
    """One group of operations, carried out within a scope."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.actor = scope.identity.name
        self.harness = scope.harness
        self.store = scope.store
        self.service = scope.service

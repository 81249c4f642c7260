"""Find the tasks that descend from a tenant's but have no tenant of their own, such as the later steps of a chain."""

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.orm import Session

from harness.arguments.message import job_key
from harness.brokers.messages import TENANT, header_string
from harness.features.history.queries import RunBatches
from harness.features.history.values import RunFilter, StoredRun
from harness.ops.access.scope import Scope
from harness.ops.erasing.erasure_queries import read_held
from harness.ops.jobs.unfinished import UnfinishedTask
from harness.schema import capabilities
from harness.schema.tables import WITH_OUTBOX, PageCursor, Tenants
from harness.store.audit import Action
from harness.store.inbox import loads

UNTRACEABLE = (
    "A task without a tenant is found through the records of its ancestors. One that is still in the broker, or whose "
    "ancestors have left no record, is not found."
)
#: Rows that are fetched at once.
BATCH = 1000
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class _Link(NamedTuple):
    """A task's place in its tree."""

    id: str
    task: str
    tenant: str | None
    parent_id: str | None
    root_id: str


class _StoredMessage(NamedTuple):
    """A row with a message. Its `job_id` may add a suffix to the task's ID. `unfinished` says why it must stay."""

    link: _Link
    job_id: str
    unfinished: str | None


class Lineage:
    """The descendants of one tenant's tasks. Call `trace` first."""

    def __init__(self, scope: Scope, tenant: str) -> None:
        self._scope = scope
        self._tenant = tenant
        self._tables = scope.store.tables
        self._links = set[_Link]()
        self._messages: list[_StoredMessage] = []
        #: The IDs that the audit log has as the tenant's own, and as descendants that an erasure has found.
        self._audited = set[str]()
        self._remembered = set[str]()
        self._ids = set[str]()
        #: The batches of the history that may hold a descendant's run.
        self.batches: list[PageCursor] = []

    @property
    def runs(self) -> RunFilter:
        """The filter for the descendants' runs."""
        return RunFilter(job_ids=frozenset(self._ids), tenants=Tenants(frozenset(), unowned=True))

    def list_finished(self) -> tuple[str, ...]:
        """Return the job IDs of the descendants that will not run again."""
        unfinished = {each.link.id for each in self._messages if each.unfinished}
        stored = {each.job_id for each in self._messages if each.link.id not in unfinished}
        return tuple(sorted(stored | (self._ids - unfinished)))

    def describe_unfinished(self) -> Iterator[str]:
        """Describe the descendants that may be shared work, and are therefore left alone."""
        for each in self._messages:
            if each.unfinished:
                yield (
                    f"{each.link.task} {each.link.id} ({each.unfinished}), which descends from this tenant's work but "
                    "has no tenant. Erase again when it is closed, or erase it by job ID."
                )

    def trace(self) -> None:
        """Read the stored messages and runs, and follow their parent IDs."""
        with self._scope.begin() as session:
            self._read_audit_log(session)
            messages = [*self._read_messages(session), *map(_describe_held, read_held(session, self._scope))]
            self._links.update(each.link for each in messages)
            if (batches := self._scope.store.get(RunBatches)).is_available(session):
                self._read_runs(session, batches)
        self._ids = self._follow_parents()
        self._messages = [each for each in messages if each.link.tenant is None and each.link.id in self._ids]

    def remember(self, reason: str) -> None:
        """Record the descendants that have a message, so that a later erasure finds them without their ancestors."""
        scope = self._scope
        if new := {each.link.id for each in self._messages} - self._remembered:
            about: dict[str, Any] = {"tenant": self._tenant, "reason": reason, "details": {"descendants": sorted(new)}}
            with scope.begin() as session:
                scope.store.audit.write(
                    session, service=scope.service, actor=scope.identity.name, action=Action.erased, **about
                )

    def _follow_parents(self) -> set[str]:
        own_tasks = {(link.id, link.task) for link in self._links if link.tenant == self._tenant}
        own = self._audited | {job_id for job_id, _ in own_tasks}
        foreign = {link.id for link in self._links if link.tenant not in (None, self._tenant)} - own
        known = {link.id for link in self._links}
        found = set(self._remembered)
        children = defaultdict(set)
        for link in self._links:
            if link.tenant is not None or link.id in foreign:
                continue
            # A retry that has lost its tenant, or a replacement. Unrelated tasks may share an ID that is not random.
            if (link.id, link.task) in own_tasks or (link.id in own and _UUID.fullmatch(link.id)):
                found.add(link.id)
            children[link.parent_id].add(link.id)
            if link.parent_id not in known and link.root_id != link.id:  # its parent has left no record
                children[link.root_id].add(link.id)
        parents = own | found
        while parents:
            parents = {child for parent in parents for child in children[parent]} - found
            found |= parents
        return found

    def _read_audit_log(self, session: Session) -> None:
        query = f"""SELECT job_id, details -> 'descendants' FROM {self._tables.audit_log.fullname}
            WHERE service = :service AND tenant = :tenant AND action IN ('{Action.dead_lettered}', '{Action.erased}')"""
        values = {"service": self._scope.service, "tenant": self._tenant}
        for job_id, descendants in session.execute(text(query), values):
            self._audited.update([job_id] if job_id else [])
            self._remembered.update(descendants or ())

    def _read_messages(self, session: Session) -> Iterator[_StoredMessage]:
        """Yield every stored message that may be part of a tree. No column has its parent, so this reads them all."""
        tables = self._tables
        queries = [
            f"""SELECT job_id, tenant, headers, CASE WHEN resolved_at IS NULL THEN 'open dead letter ' || id END
                FROM {tables.dead_letters.fullname} WHERE service = :service""",
            f"SELECT job_id, tenant, headers, 'waiting' FROM {tables.inbox.fullname} WHERE {WITH_OUTBOX}",
            f"""SELECT job_id, tenant, headers, NULL FROM {tables.audit_messages.fullname}
                JOIN {tables.audit_log.fullname} ON id = audit_id WHERE service = :service""",
        ]
        if capabilities.has(session, tables.tracked_runs, "SELECT"):
            running = tables.tracked_runs.fullname
            queries.append(f"SELECT job_id, NULL, headers, 'running' FROM {running} WHERE service = :service")
        for query in queries:
            rows = session.execute(text(query).execution_options(yield_per=BATCH), {"service": self._scope.service})
            for job_id, tenant, stored, unfinished in rows:
                link = _link_message(job_id, tenant, loads(bytes(stored)))
                yield _StoredMessage(link, job_id, unfinished)

    def _read_runs(self, session: Session, batches: RunBatches) -> None:
        service = self._scope.service
        self._links.update(_link_run(run) for _, run in batches.scan(session, service, RunFilter(tenant=self._tenant)))
        roots = {link.root_id for link in self._links if link.tenant == self._tenant or link.id in self._remembered}
        roots |= self._audited | self._remembered
        self.batches = batches.find_trees(session, service, roots)
        for batch in self.batches:
            links = map(_link_run, batches.read(session, service, batch))
            self._links.update(link for link in links if link.root_id in roots or link.id in roots)


def _describe_held(task: UnfinishedTask) -> _StoredMessage:
    job_id = str(task.job_id)
    link = _Link(job_id, task.task, task.tenant, task.parent_id, task.root_id or job_id)
    return _StoredMessage(link, job_id, task.place)


def _link_run(run: StoredRun) -> _Link:
    return _Link(run.job_id, run.task, run.tenant, run.parent_id, run.root_id or run.job_id)


def _link_message(job_id: str, tenant: str | None, headers: dict[str, Any]) -> _Link:
    own, parent_id, root_id = (
        job_key(headers[name], b"") if headers.get(name) else None for name in ("id", "parent_id", "root_id")
    )
    task = header_string(headers.get("task")) or "The task"
    tenant = header_string(headers.get(TENANT)) if tenant is None else tenant
    # Celery makes a task the parent of its retry.
    return _Link(own or job_id, task, tenant, None if parent_id == own else parent_id, root_id or own or job_id)

"""Erase every stored copy of a job's or a tenant's arguments, and expire the audit log's messages."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import astuple, dataclass, field, replace
from itertools import batched
from time import sleep
from typing import Any

from sqlalchemy import Row

from harness.arguments.message import Message, find_attachments, job_key
from harness.brokers.messages import TENANT, header_string, unpacked_body
from harness.core.errors import Refused, TablesUnusable, UsageError
from harness.features.history import recorder
from harness.features.history.queries import RunBatches
from harness.features.history.values import RunFilter
from harness.features.limits.queries import LimitKeys
from harness.features.once.api import get_once_databases
from harness.features.once.databases import OnceDatabase
from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Permission
from harness.ops.access.masking import mask_audit_entry
from harness.ops.access.scope import Collaborator, Scope
from harness.ops.erasing.erasure_queries import ErasedKeys, Erasure, OnceOwner, Subject, forget_held, read_held
from harness.ops.erasing.lineage import UNTRACEABLE, Lineage
from harness.ops.errors import requiring_audit
from harness.ops.jobs.actions import JobSteering
from harness.ops.jobs.running import RunningJobs
from harness.ops.letters.actions import DeadLetterReview
from harness.ops.letters.bulk import MAX_BULK
from harness.runtime import Runtime
from harness.schema import capabilities
from harness.schema.tables import PageCursor
from harness.store.audit import Action
from harness.store.inbox import loads
from harness.store.waiting import JobFilter

#: Rows per transaction.
BATCH = 500
NEEDS_OWNER = (
    "Nothing was erased: this requires the role that owns the tables. Run the command with HARNESS_DATABASE_URL set to "
    "that role's URL for the app's database."
)
_RUNNING = "Jobs that were running, or have arrived since. Erase again when they have finished."
_HISTORY_DENIED = "The runs in the history, because this role may not update run_batches."
#: Batches of the history that one transaction rewrites.
REWRITTEN_AT_ONCE = 50
UNREACHABLE_WORKERS = (
    "A worker that cannot reach PostgreSQL may still hold runs, and will record them later. If there is one, erase "
    "again after it has reconnected."
)


@dataclass(frozen=True, slots=True)
class Copies:
    """The numbers of a subject's stored messages. `open_dead_letters` are included in `dead_letters`."""

    waiting: int
    running: int
    open_dead_letters: int
    dead_letters: int
    audit_messages: int


@dataclass(frozen=True, slots=True)
class Erased:
    """The numbers of erased items by kind, and a description of each copy that `remains`.

    `notes` describe copies that may exist, but that the database cannot know of.
    """

    counts: Counter[str] = field(default_factory=Counter)
    remains: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class Eraser(Collaborator):
    """Erase jobs' data. This requires `platform`, `audit` and `discard`, and a role that may delete audit messages."""

    @property
    def _sql(self) -> Erasure:
        return self.store.get(Erasure)

    def count(self, *, job_id: str | None = None, tenant: str | None = None) -> Copies:
        """Count what `erase` would find."""
        subject = self._authorize(job_id, tenant)
        waiting = self._find_waiting(subject)
        running = len(RunningJobs(self.scope).find(job_id=subject.job_id, tenant=tenant))
        with self.scope.begin() as session:
            capabilities.require(session, self.store.audit.messages, "SELECT", feature="Erasure")
            open_ = self._sql.find_open(session, subject)
            lost = [header_string(each.get(TENANT)) for each in self._sql.find_lost_runs(session, subject)]
            running += sum(tenant in (None, each) for each in lost)
            return Copies(len(waiting), running, len(open_), **self._sql.count(session, subject))

    def is_known(self, *, job_id: str | None = None, tenant: str | None = None) -> bool:
        """Return whether anything is stored of a job or a tenant, even if it has been erased before."""
        if any(astuple(self.count(job_id=job_id, tenant=tenant))):
            return True
        with self.scope.begin() as session:
            has_records = self._sql.has_records(session, self._authorize(job_id, tenant))
        return has_records or bool(self.count_runs(job_id=job_id, tenant=tenant))

    def count_runs(self, *, job_id: str | None = None, tenant: str | None = None) -> int | None:
        """Count the recorded runs that `erase` would find, or return None if there is no history."""
        subject = self._authorize(job_id, tenant)
        return _count_runs(self.scope, subject, self._trace(subject)) if _has_history(self.scope) else None

    @requiring_audit()
    def erase(
        self, reason: str, *, job_id: str | None = None, tenant: str | None = None, unfinished: bool = False
    ) -> Erased:
        """Erase the messages, errors and results of a job or a tenant. Safe to repeat after an interruption.

        The job's fence remains, so it still cannot run twice. So do its audit entries, which keep verifying.
        A tenant's tasks include their descendants that have no tenant. Unfinished ones are listed as remains.

        Args:
            reason: The explanation, for the audit log.
            unfinished: Also cancel waiting jobs and discard open dead letters, so that they never run.

        Raises:
            Refused: There are unfinished jobs, and `unfinished` is false. Nothing was changed.
        """
        subject, reason = self._authorize(job_id, tenant), check_reason(reason)
        self._check(self.count(job_id=job_id, tenant=tenant), unfinished=unfinished)
        with self.scope.begin() as session:
            about: dict[str, Any] = {"job_id": subject.job_id, "tenant": tenant, "details": {"all": True}}
            about["reason"] = reason
            self.store.audit.write(session, service=self.service, actor=self.actor, action=Action.erased, **about)
        erased = Erased(Counter(dict.fromkeys(("dead_letters", "audit_messages", "results", "attachments"), 0)))
        if unfinished:
            self._give_up(subject, reason)
        is_recorded = _has_history(self.scope)
        if is_recorded:
            _wait_for_workers(self.scope)
        if (lineage := self._trace(subject)) is not None:
            lineage.remember(reason)
            erased.remains.extend(lineage.describe_unfinished())
            subject = replace(subject, descendants=lineage.list_finished())
        self._delete(subject, reason, erased)
        if is_recorded:
            erased.counts["runs"] = _erase_runs(self.scope, subject, lineage)
            erased.notes.append(UNREACHABLE_WORKERS)
        elif _is_history_denied(self.scope):
            erased.remains.append(_HISTORY_DENIED)
        if lineage is not None:
            erased.notes.append(UNTRACEABLE)
        left = self.count(job_id=job_id, tenant=tenant)
        if left.waiting or left.running or left.dead_letters or left.audit_messages:
            erased.remains.append(_RUNNING)
        erased.remains.extend(self._describe_unreachable(subject))
        return erased

    def rehearse(
        self, reason: str, *, job_id: str | None = None, tenant: str | None = None, unfinished: bool = False
    ) -> list[str]:
        """Make the checks of `erase`, and describe the copies that it would leave. Changes nothing."""
        subject = self._authorize(job_id, tenant)
        check_reason(reason)
        copies = self.count(job_id=job_id, tenant=tenant)
        self._check(copies, unfinished=unfinished)
        lineage = self._trace(subject)
        return [
            *([] if lineage is None else lineage.describe_unfinished()),
            *([_HISTORY_DENIED] if _is_history_denied(self.scope) else []),
            *([_RUNNING] if copies.running else []),
            *self._describe_unreachable(subject),
        ]

    def _check(self, copies: Copies, *, unfinished: bool) -> None:
        if (copies.waiting or copies.open_dead_letters) and not unfinished:
            raise Refused(
                f"Nothing was erased, because some jobs have not finished: {copies.waiting} waiting, and "
                f"{copies.open_dead_letters} with an open dead letter. To give them up as well, pass --unfinished."
            )
        with self.scope.begin() as session:
            if not self._sql.may_delete_messages(session):
                raise Refused(NEEDS_OWNER)

    def _authorize(self, job_id: str | None, tenant: str | None) -> Subject:
        self.scope.require_everything(Permission.audit, Permission.discard)
        if "" in (job_id, tenant) or (job_id, tenant) == (None, None):
            raise UsageError("Specify a job ID or a tenant to erase.")
        return Subject(self.service, job_id and job_key(job_id, b""), tenant)

    def _trace(self, subject: Subject) -> Lineage | None:
        """Find the descendants of a tenant's tasks. A single job's are not part of it."""
        if subject.tenant is None or subject.job_id is not None:
            return None
        lineage = Lineage(self.scope, subject.tenant)
        lineage.trace()
        return lineage

    def _find_waiting(self, subject: Subject) -> list[int]:
        with self.scope.begin() as session:
            found = self._sql.find_waiting(session, subject)
            if subject.job_id is not None:  # an outbox row has the ID only in its headers
                which = JobFilter(job_ids=(subject.job_id,), tenant=subject.tenant)
                found += self.store.waiting.find_ids(session, self.service, which, BATCH)
        return list(dict.fromkeys(found))

    def _give_up(self, subject: Subject, reason: str) -> None:
        """Cancel waiting jobs, then discard every open dead letter. Those that are running stay."""
        JobSteering(self.scope).cancel_rows(self._find_waiting(subject), reason)
        with self.scope.begin() as session:
            open_ = self._sql.find_open(session, subject)
        for letter_ids in batched(open_, MAX_BULK, strict=False):
            DeadLetterReview(self.scope).discard_many(letter_ids, reason, in_batches=True)

    def _delete(self, subject: Subject, reason: str, erased: Erased) -> None:
        attachments = set[str]()
        keys = ErasedKeys(self.harness, subject)
        with self.scope.begin() as session:  # first, because the dead letters lead to some of these rows
            erased.counts["results"] += self._sql.clear_results(session, subject)
            self._sql.delete_unique_keys(session, subject)
            forget_held(session, self.scope)
            owners = self._sql.find_once_owners(session, subject)
            if needed := self._sql.delete_once_fences(session, self.service, owners):
                erased.remains.append(f"The names in {needed} once() fences, until harness_processed_ttl has passed.")
        for kind in ("dead_letters", "audit_messages"):
            deleted: Sequence[Row[Any]] | None = None
            while deleted is None or deleted:
                with self.scope.begin() as session:
                    if kind == "dead_letters":
                        deleted = self._sql.delete_dead_letters(session, subject, BATCH)
                        keys.erase(session, deleted)
                    else:
                        ids = self._sql.find_messages(session, subject, BATCH)
                        deleted = self._sql.delete_messages(session, ids, self.actor, reason) if ids else []
                    self._sql.clear_traces(session, self.service, deleted)
                erased.counts[kind] += len(deleted)
                attachments.update(url for row in deleted for url in _find_attachment_urls(row))
        pruned = BATCH
        while pruned == BATCH:  # an idle key cannot always be traced, and no job needs it
            with self.scope.begin() as session:
                pruned = self.store.get(LimitKeys).prune(session, self.service, BATCH)
        with self.scope.begin() as session:
            erased.remains.extend(keys.describe_remains(session))
        kept = self.harness.attachments.remove(
            self.scope.database, self.store, self.service, attachments, unpacked_body
        )
        erased.counts["attachments"] += len(attachments) - len(kept)
        erased.remains.extend(f"The attachment {url}: {why}." for url, why in kept.items())
        erased.remains.extend(self._erase_once_databases(owners))

    def _erase_once_databases(self, owners: list[OnceOwner]) -> Iterator[str]:
        """Delete the fences in the other databases, and describe those that remain."""

        def delete(database: OnceDatabase) -> int:
            with database.begin_on_fences() as session:
                return self._sql.delete_once_fences(session, self.service, owners)

        for visit in get_once_databases(self.harness).visit(delete):
            if visit.has_failed:
                yield f"Any once() fences in a database that could not be used. Erase again later. {visit.problem}"
            elif visit.result:
                fences = f"{visit.result} once() fences in {visit.name}"
                yield f"The names in {fences}, until harness_processed_ttl has passed."

    def _describe_unreachable(self, subject: Subject) -> list[str]:
        remains: list[str] = []
        with self.scope.begin() as session:
            remains.extend(
                f"{task.task} {task.job_id} ({task.place}). Erase again when it has finished or been revoked."
                for task in read_held(session, self.scope)
                if subject.job_id in (None, task.job_id) and subject.tenant in (None, task.tenant)
            )
            if sealed := [
                each["id"] for each in self._sql.find_edits(session, subject) if mask_audit_entry(each) != each
            ]:
                ids = ", ".join(map(str, sealed))
                remains.append(f"Audit entries {ids}, in which an earlier release sealed the values of an edit.")
            if subject.job_id is None and self._sql.has_received_bodies(session, self.service):
                remains.append(
                    "Possibly received messages whose jobs succeeded: they have no tenant. Erase them by job ID, or "
                    "wait for harness_keep_received."
                )
        return remains


def _find_attachment_urls(row: Row[Any]) -> list[str]:
    message = Message(bytes(row.body), None, None, loads(bytes(row.headers)), {}, "")
    return [each["url"] for each in find_attachments(message) if isinstance(each.get("url"), str)]


def expire_messages(harness: Runtime, actor: str) -> int:
    """Erase the audit log's messages that are older than `harness_audit_messages_ttl`, and return their number.

    Raises:
        TablesUnusable: This role may not delete them.
    """
    settings = harness.settings
    statements = harness.store.get(Erasure)
    after: int | None = 0
    count = 0
    while isinstance(settings.audit_messages_ttl, float) and after is not None:
        with harness.database.begin("expire_messages") as session:
            if not statements.may_delete_messages(session):
                raise TablesUnusable(
                    "harness_audit_messages_ttl is set, but this role may not delete from audit_messages. Run `celery "
                    "-A yourapp harness migrate`, and apply the output of `migrate --grants ROLE`."
                )
            ids, after = statements.find_expired_messages(
                session, settings.service, settings.audit_messages_ttl, after, BATCH
            )
            if ids:
                count += len(statements.delete_messages(session, ids, actor, "harness_audit_messages_ttl has passed"))
    return count


# -- the run history ---------------------------------------------------------------------------------------------------


def _has_history(scope: Scope) -> bool:
    """Return whether runs are being recorded or are still stored, and this role may erase them."""
    batches = scope.store.get(RunBatches)
    with scope.begin() as session:
        if not batches.is_available(session, "SELECT, UPDATE"):
            return False
        return bool(scope.harness.settings.history) or batches.find_oldest(session, scope.service) is not None


def _is_history_denied(scope: Scope) -> bool:
    """Return whether the history is on, but this role may not erase from it."""
    batches = scope.store.get(RunBatches)
    with scope.begin() as session:
        return bool(scope.harness.settings.history) and not batches.is_available(session, "SELECT, UPDATE")


def _count_runs(scope: Scope, subject: Subject, lineage: Lineage | None) -> int:
    """Count the recorded runs of the subject and of its traced descendants."""
    batches = scope.store.get(RunBatches)
    with scope.begin() as session:
        count = sum(1 for _ in batches.scan(session, scope.service, _build_filter(subject)))
        if lineage is not None:
            which = lineage.runs
            count += sum(len(which.select(batches.read(session, scope.service, each))) for each in lineage.batches)
    return count


def _wait_for_workers(scope: Scope) -> None:
    """Wait until the workers have written the runs that they have buffered."""
    if scope.harness.settings.history:
        sleep(recorder.FLUSH_INTERVAL + 1.0)


def _erase_runs(scope: Scope, subject: Subject, lineage: Lineage | None) -> int:
    """Remove the runs of the subject and its descendants, and return their number.

    Descendants go first, so that after an interruption the rest can still be traced.
    """
    erased = 0 if lineage is None else _remove_runs(scope, lineage.batches, lineage.runs)
    which = _build_filter(subject)
    with scope.begin() as session:
        found = list(scope.store.get(RunBatches).find_batches(session, scope.service, which))
    return erased + _remove_runs(scope, found, which)


def _build_filter(subject: Subject) -> RunFilter:
    pattern = None if subject.job_id is None else re.compile(subject.values["pattern"])
    return RunFilter(job_id=subject.job_id, id_pattern=pattern, tenant=subject.tenant)


def _remove_runs(scope: Scope, found: list[PageCursor], which: RunFilter) -> int:
    batches = scope.store.get(RunBatches)
    erased = 0
    for together in batched(found, REWRITTEN_AT_ONCE, strict=False):
        with scope.begin() as session:
            for batch in together:
                erased += batches.remove_runs(session, scope.service, batch, which)
    return erased

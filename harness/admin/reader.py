"""Read a service's dead letters, jobs and audit log on behalf of one identity.

Rows of other tenants and rows above the identity's clearance are omitted. Arguments, error messages and job IDs require
`view_payload`, have their secrets masked, and reading arguments is audited in the same transaction.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from copy import copy
from dataclasses import replace
from datetime import datetime
from typing import Any

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import ARRAY, BigInteger, any_, literal, select
from sqlalchemy.orm import Session

from harness.admin import steer
from harness.admin.edit import Form, build_form
from harness.admin.errors import NotFound
from harness.admin.history import JobHistory, histories, waiting
from harness.admin.identity import Permission
from harness.admin.masking import Masker, get_signature, mask_audit_entry, mask_dead_letter, mask_inbox_row
from harness.admin.queues import QueueStats, get_queue_names, measure_queues
from harness.admin.records import Details, ErrorGroup, JobLife, Page, Row
from harness.admin.scope import Scope
from harness.admin.steer import Scheduled, schedule
from harness.core.attached import Attached
from harness.core.message import ATTACHED, Message, find_attachments, jsonable
from harness.core.reasons import advice_for, is_tracked
from harness.store import counts
from harness.store.activity import Activity
from harness.store.audit import Action
from harness.store.bulk import BulkAct
from harness.store.dead_letters import DeadLetter, Filter, Summary
from harness.store.heartbeats import Heartbeat
from harness.store.pauses import Pause, What
from harness.store.tables import ALL_TENANTS, PageCursor

#: Maximum number of rows that a list counts, and the size of the window in which it resolves levels.
MAX_COUNT = 1000
#: Seconds that a list spends skipping hidden rows before it returns an empty page with a cursor.
SKIP_TIMEOUT = 2.0
#: Maximum number of distinct errors listed before a bulk action.
MAX_ERROR_GROUPS = 20
_PRIVATE_FIELDS = ("job_id", "correlation_id", "ordering_key", "error_message", "traceback", "arguments", "relay_error")


class Reader(Scope):
    """Query a service. Each method is one transaction and may raise Forbidden, NotFound or DatabaseUnavailable.

    With `payload=False` a method returns no arguments or message and writes no audit entry. With `reveal=True` it
    returns secrets unmasked and writes a `revealed` entry.
    """

    # -- dead letters --------------------------------------------------------------------------------------------------

    def dead_letters(
        self,
        which: Filter,
        *,
        limit: int = 50,
        before: int | None = None,
        after: int | None = None,
        payload: bool = True,
    ) -> Page:
        """Return a page of matching dead letters, newest first. `before` and `after` are cursors from a `Page`."""
        scope, resume = self._for_filter(which), None
        is_first = before is None and after is None
        with self.begin() as session:
            if scope.sees_all_levels:
                scoped = replace(which, tenants=scope.tenants)
                ids = self.store.dead_letters.newest(session, self.service, scoped, MAX_COUNT + 1)
                total, truncated = len(ids), len(ids) > MAX_COUNT
                if is_first:  # avoids running a text search twice
                    which = Filter(ids=tuple(ids[: limit + 1]))
                found = scope._summaries(session, which, limit=limit + 1, before=before, after=after) if ids else []
            else:
                found, resume = scope._next_window(session, which, before, after)
                counted, rest = (found, resume) if is_first else scope._next_window(session, which, None, None)
                total, truncated = max(len(counted), len(found)), rest is not None or resume is not None
            shown = found[:limit] if after is None else found[-limit:]
            if payload:
                self._audit_list(session, "dead_letter_ids", ((each.tenant, each.id) for each in shown))
        newest, oldest = (shown[0].id, shown[-1].id) if shown else (None, None)
        if after is None:
            older, newer = oldest if len(found) > limit else resume, None if is_first else newest
        else:
            older, newer = oldest, newest if len(found) > limit else resume
        return Page(
            [self._row(each, payload=payload) for each in shown], older, newer, min(total, MAX_COUNT), truncated
        )

    def _next_window(
        self, session: Session, which: Filter, before: int | None, after: int | None
    ) -> tuple[list[Summary], int | None]:
        """Return the visible rows of the next window that has any, and the cursor to resume from if rows remain."""
        deadline = time.monotonic() + SKIP_TIMEOUT
        while True:
            found = self._summaries(session, which, limit=MAX_COUNT + 1, before=before, after=after)
            if len(found) <= MAX_COUNT:
                return self._visible(session, found), None
            window = found[:MAX_COUNT] if after is None else found[1:]
            before, after = (window[-1].id, None) if after is None else (None, window[0].id)
            if (visible := self._visible(session, window)) or time.monotonic() > deadline:
                return visible, before or after

    def search(self, words: str, *, limit: int = 50) -> tuple[list[Row], list[dict[str, Any]]]:
        """Find dead letters by job ID prefix, argument value or `name=value`, and waiting jobs by ID prefix."""
        name, equals, value = (part.strip() for part in words.partition("="))
        filters = [Filter(id_prefix=words)]
        if equals and name.isidentifier():
            argument = self.harness.argument(name, value)
            filters.append(Filter(arguments=(replace(argument, value=jsonable(argument.value)),)))
        tasks = [task for task in self.harness.app.tasks if not task.startswith(("celery.", "harness."))]
        names = {each for task in tasks for each in get_signature(self.harness, task).parameters}
        if not (equals and name in names):  # a value can contain "=" too
            filters.append(Filter(any_argument=(tuple(sorted(names)), words)))
        pages = [self.dead_letters(which, limit=limit) for which in filters]
        rows = {row.id: row for page in pages for row in page.rows}
        return [*rows.values()], self.inbox(limit=limit, id_prefix=words, payload=False)

    def dead_letter(self, letter_id: int, *, payload: bool = True, reveal: bool = False) -> Details:
        """Return one dead letter with its state and history."""
        with self.begin() as session:
            summary, stored = self._find(session, letter_id, *[Permission.view_payload] * reveal)
            trail = self.store.audit.for_dead_letter(session, letter_id)
            fence = self.store.fence.get(session, stored.key)
            in_inbox = self.store.inbox.find(session, stored.key) is not None
            blocks = self.store.order.blocks(session, letter_id)
            if payload or reveal:
                self._audit_read(session, stored, reveal=reveal)
        letter = stored if reveal else mask_dead_letter(self.harness, stored)
        readable = payload and self.may(Permission.view_payload, letter.tenant)
        if not self.may(Permission.audit, letter.tenant):
            trail = [each for each in trail if each["action"] not in (Action.viewed, Action.revealed)]
        row = self._row(summary, payload=payload)
        return Details(
            replace(row, arguments=letter.payload, error_message=letter.error_message) if reveal else row,
            advice_for(letter.reason, letter.consumer),
            letter.traceback if readable else "",
            letter.failures if readable else [_without_error(failure) for failure in letter.failures],
            letter.lineage,
            letter.reviewer,
            letter.reviewed_at,
            letter.discard_reason,
            letter.deliveries,
            letter.priority,
            letter.sequence,
            letter.message if readable else None,
            None if fence is None else str(fence.state),
            in_inbox,
            blocks,
            [_audit_entry(each, readable) for each in trail],
            readable and letter != stored,
        )

    def record(self, letter_id: int, *, reveal: bool = False) -> DeadLetter:
        """Return every stored column of a dead letter."""
        with self.begin() as session:
            _, letter = self._find(session, letter_id, Permission.view_payload)
            masked = mask_dead_letter(self.harness, letter)
            self._audit_read(session, letter, reveal=reveal and masked != letter)
        return letter if reveal else masked

    def message(self, letter_id: int) -> Message:
        """Return a dead letter's exact message. This counts as a reveal if it contains secrets."""
        return self.record(letter_id, reveal=True).message

    def attached(self, letter_id: int, sha256: str) -> Attached[bytes]:
        """Return an attachment that a dead letter's arguments refer to."""
        with self.begin() as session:
            _, letter = self._find(session, letter_id, Permission.view_payload)
            reference = next((each for each in find_attachments(letter.message) if each[ATTACHED] == sha256), None)
            if reference is not None:
                self._audit_read(session, letter)
        try:
            return TypeAdapter(Attached[bytes]).validate_python(reference)
        except ValidationError:  # missing or malformed
            raise NotFound("No such attachment.") from None

    def form(self, letter_id: int) -> Form:
        """Return the schema and masked values for editing a dead letter's arguments."""
        with self.begin() as session:
            _, letter = self._find(session, letter_id, Permission.view_payload, Permission.edit)
            self._audit_read(session, letter)
        return build_form(self.harness, letter)

    def select_pending(self, which: Filter, limit: int) -> list[tuple[int, int]]:
        """Return the ID and replay count of the oldest pending dead letters that match."""
        scope = self._for_filter(which)
        if which.status not in (None, "pending_review"):
            return []
        which = replace(which, status="pending_review", tenants=scope.tenants)
        with self.begin() as session:
            if scope.sees_all_levels:
                return self.store.dead_letters.chosen(session, self.service, which, limit)

            def fetch(last: Summary | None, size: int) -> list[Summary]:
                return scope._summaries(session, which, limit=size, after=last.id if last else 0)[::-1]

            return [(each.id, each.replays) for each in scope._scan(session, fetch, scope._visible, limit)]

    def has_tracked(self, ids: Sequence[int]) -> bool:
        """Return whether any of these dead letters belongs to a tracked task, whose replay may repeat its writes."""
        table = self.store.dead_letters.table
        terms = (
            *Filter(tenants=self.tenants).terms(table, self.service),
            table.c.id == any_(literal([*ids], ARRAY(BigInteger))),
        )
        with self.begin() as session:
            return bool(ids) and any(
                map(is_tracked, session.scalars(select(table.c.consumer).where(*terms).distinct()))
            )

    def distinct_errors(self, ids: Sequence[int]) -> list[ErrorGroup]:
        """Group dead letters that `select_pending` returned by their error, most frequent first."""
        self.require(Permission.view)
        with self.begin() as session:
            groups = self.store.dead_letters.error_groups(session, self.service, ids, self.tenants, MAX_ERROR_GROUPS)
            examples = {key: self._row(each, payload=False) for key, each in self._by_id(session, groups).items()}
        return [
            ErrorGroup(row.task, row.error_type, row.error_message, count)
            for key, count in groups.items()
            if (row := examples.get(key))
        ]

    def bulk_operations(self, act_id: int | None = None, *, limit: int = 50) -> list[BulkAct]:
        """Return bulk operations, newest first: the caller's own, or all for a caller who sees every row."""
        self.require(Permission.view)
        actor = None if self.sees_everything else self.identity.name

        def find() -> list[BulkAct]:
            with self.begin() as session:
                if not self.store.bulk.exists(session):
                    return []
                return self.store.bulk.find(
                    session, self.service, act_id=act_id, actor=actor, limit=limit, tenants=self.tenants
                )

        return find() if act_id is not None else self.cached(find, "acts", actor, limit)

    # -- jobs ----------------------------------------------------------------------------------------------------------

    def job(self, job_id: str, *, payload: bool = True) -> list[JobLife]:
        """Return the state and history of each consumer's job with this ID."""
        with self.begin() as session:
            found, waits, newest = self._load_job(session, job_id, payload=payload)
            if not found:
                raise NotFound("No such job.")
        return [
            JobLife(
                life.job_id,
                life.task,
                life.consumer,
                life.state,
                life.since,
                life.steps,
                self._waiting(waits[life.consumer], payload=payload) if life.consumer in waits else None,
                self._row(newest[life.consumer], payload=payload) if life.consumer in newest else None,
            )
            for life in map(self._mask_history, found)
        ]

    def job_records(self, job_id: str, *, payload: bool = True, reveal: bool = False) -> list[JobHistory]:
        """Like `job`, with the stored rows. Returns an empty list for an unknown ID."""
        with self.begin() as session:
            found, _, _ = self.narrowed(Permission.view_payload)._load_job(
                session, job_id, payload=payload or reveal, reveal=reveal
            )
        return found if reveal else [self._mask_history(life) for life in found]

    def _load_job(
        self, session: Session, job_id: str, *, payload: bool, reveal: bool = False
    ) -> tuple[list[JobHistory], dict[str, dict[str, Any]], dict[str, Summary]]:
        """Return a job's visible histories, and its inbox row and newest dead letter by consumer."""
        self.require(Permission.view)
        found = histories(session, self.store, self.service, job_id, self.tenants)
        rows = waiting(session, self.store, self.service, job_id=job_id, tenants=self.tenants, messages=True)
        waits, dead = {row["consumer"]: row for row in rows}, self._summaries(session, Filter(job_id=job_id))
        if not self.sees_all_levels:
            # Every row of the job must be visible. A fence alone has no level.
            visible = {each.id for each in self._visible(session, dead)}
            hidden = {each.consumer for each in dead if each.id not in visible}
            hidden |= waits.keys() - {row["consumer"] for row in self._visible_jobs(session, rows)}
            known = {each.consumer for each in dead} | waits.keys()
            found = [life for life in found if life.consumer in known - hidden]
        if payload:
            read = {(each.tenant, job_id) for life in found for each in (life.row, life.dead_letter) if each}
            self._audit_list(session, "job_ids", read, reveal=reveal)
        return found, waits, {each.consumer: each for each in reversed(dead)}

    def _mask_history(self, life: JobHistory) -> JobHistory:
        steps = life.steps
        for stored in (life.row, life.dead_letter):
            if stored is not None:
                readable = self.may(Permission.view_payload, stored.tenant)
                scrub = Masker.for_message(self.harness, stored.task, stored.message).scrub
                steps = [replace(step, error=scrub(step.error) if readable else "") for step in steps]
        row = life.row and mask_inbox_row(self.harness, life.row)
        letter = life.dead_letter and mask_dead_letter(self.harness, life.dead_letter)
        return replace(life, steps=steps, row=row, dead_letter=letter)

    def inbox(
        self, *, limit: int = 50, after: PageCursor | None = None, payload: bool = True, **which: Any
    ) -> list[dict[str, Any]]:
        """Return waiting jobs, next due first. `after` is the `cursor` of the previous page's last row.

        `which` filters by `job_id`, `id_prefix`, `ordering_key`, `correlation_id` or the `kind` of wait.
        """
        by_content = any(value is not None for name, value in which.items() if name != "kind")
        scope = self.narrowed(Permission.view, *[Permission.view_payload] * by_content)
        with self.begin() as session:

            def fetch(last: dict[str, Any] | None, size: int) -> list[dict[str, Any]]:
                options = which | {"limit": size, "after": last["cursor"] if last else after, "messages": True}
                return waiting(session, self.store, self.service, tenants=scope.tenants, **options)

            rows = scope._scan(session, fetch, scope._visible_jobs, limit)
            if payload:
                self._audit_list(session, "job_ids", ((row["tenant"], row["job_id"]) for row in rows))
        return [self._waiting(row, payload=payload) | {"cursor": row["cursor"]} for row in rows]

    def blocked_keys(
        self, *, limit: int = 50, after: PageCursor | None = None, with_jobs: bool = False
    ) -> list[dict[str, Any]]:
        """Return the ordering keys blocked by a dead letter, oldest first. `after` is (`since`, `letter_id`)."""
        self.require(Permission.view)
        with self.begin() as session:

            def fetch(last: dict[str, Any] | None, size: int) -> list[dict[str, Any]]:
                cursor = (last["since"], last["letter_id"]) if last else after
                return self.store.order.blocked(session, self.service, size, self.tenants, cursor, with_jobs=with_jobs)

            rows = self._scan(session, fetch, self._with_visible_letter, limit)
        hidden = {"ordering_key": None, "job_id": None}
        return [row if self.may(Permission.view_payload, row["tenant"]) else row | hidden for row in rows]

    def waits(self) -> dict[str, Any]:
        """Count waiting jobs by state. Empty with limited clearance, as counts would disclose hidden jobs."""
        self.require(Permission.view)
        if not self.sees_all_levels:
            return {}

        def find() -> dict[str, Any]:
            with self.begin() as session:
                return {row.kind: row for row in counts.waits(session, self.store.schema, self.service, self.tenants)}

        return self.cached(find, "waits")

    def pauses(self) -> list[Pause]:
        """Return the active pauses that affect this identity, oldest first."""
        self.require(Permission.view)
        found = steer.pauses(self.harness)
        if self.tenants == ALL_TENANTS:
            return found
        return [
            each
            for each in found
            if each.what in (What.job, What.queue)
            or self.may(Permission.view, each.name if each.what is What.tenant else each.tenant)
        ]

    # -- the service ---------------------------------------------------------------------------------------------------

    def heartbeats(self) -> list[Heartbeat]:
        """Return the heartbeats of relays, receivers and beat, newest first."""
        self.require(Permission.view)
        with self.begin() as session:
            heartbeats = self.store.heartbeats
            return heartbeats.seen(session, self.service) if heartbeats.exists(session) else []

    def workers(self) -> list[dict[str, Any]]:
        """Return the live workers, each with the running jobs that the identity may see."""
        self.require(Permission.view)
        activity = Activity(self.store.schema)
        with self.begin() as session:
            workers = activity.live_workers(session, self.service) if activity.exists(session) else []
        for worker in workers:
            # Reports carry no arguments, so a running job's level is unknown.
            visible = [job for job in worker["running"] if self.may(Permission.view, job["tenant"])]
            worker["running"] = [
                job if self.may(Permission.view_payload, job["tenant"]) else job | {"job_id": None}
                for job in (visible if self.sees_all_levels else ())
            ]
            if not self.sees_everything:
                worker |= {"busy": None, "completed": None, "retried": None, "queues": {}}
        return workers

    def queues(self, extra: Iterable[str] = ()) -> list[QueueStats]:
        """Return the depth and latency of the app's queues, and of those in `extra`."""
        self.require(Permission.view, Permission.platform)
        return self.cached(lambda: measure_queues(self.harness, {*get_queue_names(self.harness), *extra}), "queues")

    def throughput(self, slots: int) -> dict[str, list[int]]:
        """Return the numbers of completed, retried and failed jobs in the last `slots` five-minute intervals."""
        self.require(Permission.view, Permission.platform)
        activity = Activity(self.store.schema)

        def query() -> dict[str, list[int]]:
            with self.begin() as session:
                return activity.throughput(session, self.service, slots) if activity.exists(session) else {}

        return self.cached(query, "throughput", slots, grace=30.0)

    def schedule(self) -> list[Scheduled]:
        """Return the beat schedule, sorted by name."""
        self.require(Permission.view)
        return schedule(self.harness)

    def audit(self, *, limit: int = 50, before: int | None = None, **equal: Any) -> list[dict[str, Any]]:
        """Return audit entries, newest first. `equal` filters by column, such as `actor`, `action` or `letter_id`."""
        self.require(Permission.audit)
        scope = copy(self)
        scope._limit_to(Permission.audit)
        with self.begin() as session:

            def fetch(last: dict[str, Any] | None, size: int) -> list[dict[str, Any]]:
                options = equal | {"limit": size, "before": last["id"] if last else before}
                return self.store.audit.find(session, self.service, tenants=scope.tenants, **options)

            rows = scope._scan(session, fetch, scope._with_visible_letter, limit)
        return [_audit_entry(row, scope.may(Permission.view_payload, row.get("tenant"))) for row in rows]

    def alerts(self) -> tuple[dict[str, datetime], list[tuple[str, int, str]]]:
        """Return open alerts by subject, and each channel's undelivered count and last error.

        Alerts cover all tenants, so both are empty unless the identity sees every row.
        """
        if not self.sees_everything:
            return {}, []
        alerts = self.store.alerts
        with self.begin() as session:
            if not alerts.exists(session):
                return {}, []
            opened = {subject: row["opened_at"] for subject, row in alerts.open(session, self.service).items()}
            lost = [(row.channel, row.messages, str(row.error)) for row in alerts.undelivered(session, self.service)]
        return opened, lost

    def _row(self, letter: Summary, *, payload: bool) -> Row:
        readable = self.may(Permission.view_payload, letter.tenant)
        masker = Masker(self.harness, letter.task, letter.arguments, letter.headers)
        return Row(
            letter.id,
            letter.task,
            letter.consumer,
            letter.queue,
            letter.tenant,
            letter.job_id if readable else None,
            letter.correlation_id if readable else None,
            letter.ordering_key if readable else None,
            str(letter.reason),
            advice_for(letter.reason, letter.consumer).said,
            letter.status,
            letter.attempts,
            letter.error_type,
            masker.scrub(letter.error_message) if readable else None,
            letter.fingerprint,
            letter.replays,
            letter.surfaced,
            getattr(self.harness.app.tasks.get(letter.task), "is_job", False),
            letter.died_at,
            letter.created_at,
            letter.updated_at,
            letter.resolved_at,
            masker.arguments if readable and payload else None,
        )

    def _waiting(self, row: dict[str, Any], *, payload: bool) -> dict[str, Any]:
        shown = {name: value for name, value in row.items() if name not in ("message", "cursor")}
        if self.may(Permission.view_payload, row["tenant"]):
            masker = Masker.for_message(self.harness, row["task"], row["message"])
            return masker.failure(shown) | {"arguments": masker.arguments if payload else None}
        waits_for = row["waits_for"] and ("a pause" if row["paused"] else "other jobs of its key")
        return shown | dict.fromkeys(_PRIVATE_FIELDS) | {"waits_for": waits_for}


def _audit_entry(entry: dict[str, Any], readable: bool) -> dict[str, Any]:
    return mask_audit_entry(entry) if readable else entry | {"job_id": None, "details": {}}


def _without_error(failure: dict[str, Any]) -> dict[str, Any]:
    return {name: failure[name] for name in ("at", "attempt", "worker", "kind") if name in failure}

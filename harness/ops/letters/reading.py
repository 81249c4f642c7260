"""Read dead letters on behalf of one identity.

Rows of other tenants and rows above the identity's clearance are omitted. Arguments, error messages and job IDs require
`view_payload`, have their secrets masked, and reading arguments is audited in the same transaction.
"""

import json
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, cast

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from harness.arguments.attached import Attached
from harness.arguments.message import ATTACHED, Message, find_attachments
from harness.arguments.redaction import mask_by_name, may_quote
from harness.core.errors import UsageError
from harness.failures.failure import Reason
from harness.failures.failure_records import FailureRecord, PartialFailure
from harness.failures.reasons import (
    CHORD_WARNING,
    FAILED_CHORD,
    STALL_WARNING,
    VANISHED,
    Advice,
    advice_for,
    count_attempts,
    get_replay_warning,
)
from harness.jobs.masking import Masker, is_call
from harness.maintenance.replay import build_not_confirmed
from harness.ops.access.identity import Permission
from harness.ops.access.masking import mask_dead_letter, present_audit_entry, unmasked_dead_letter, without_payload
from harness.ops.access.scope import Collaborator, Scope
from harness.ops.errors import NotFound
from harness.ops.letters.edit import Form, build_form
from harness.ops.letters.large_messages import load_summaries, search_messages, with_every_argument
from harness.ops.letters.queues import ReplayQueues, find_queues
from harness.ops.records import Details, ErrorGroup, Page, Row
from harness.runtime import Runtime, is_job
from harness.store.audit import Action
from harness.store.dead_letter_search import Filter, Summary
from harness.store.dead_letters import DeadLetter
from harness.store.replay_order import ReplayOrder, sort_within_keys

#: Maximum number of rows that a list counts, and the size of the window in which it resolves levels.
MAX_COUNT = 1000
#: Seconds that a list spends skipping hidden rows before it returns an empty page with a cursor.
SKIP_TIMEOUT = 2.0
#: Maximum number of distinct errors listed before a bulk action.
MAX_ERROR_GROUPS = 20
#: The matches of a search that are checked for a masked value. A guess at a secret has few.
SEARCH_SAMPLE = 20
#: The matches of a search for an error that are read and masked at a time.
ERROR_BATCH = 500
#: Celery's header of the hard and the soft limit. PostgreSQL cannot parse all stored headers, which may contain NUL.
_TIME_LIMITS = r'"timelimit": ?(\[(?:null|[0-9.e+-]+), ?(?:null|[0-9.e+-]+)\])'


class DeadLetterReader(Collaborator):
    """Query dead letters.

    With `payload=False` a method returns no arguments or message and writes no audit entry. With `reveal=True` it
    returns secrets unmasked and writes a `revealed` entry.
    """

    def find(
        self,
        which: Filter,
        *,
        limit: int = 50,
        before: int | None = None,
        after: int | None = None,
        payload: bool = True,
    ) -> Page:
        """Return a page of matching dead letters, newest first. `before` and `after` are cursors from a `Page`."""
        scope = self.scope.for_filter(which)
        resume = None
        is_first = before is None and after is None
        with self.scope.begin() as session:
            search = which = search_messages(scope, session, which, reveal=True)  # a page may match, and is audited
            if scope.sees_all_levels and is_first and 0 < len(which.ids) <= limit:  # one page holds every match
                found = scope.summaries(session, which, limit=limit)
                total = len(found)
                truncated = len(found) > MAX_COUNT
            elif scope.sees_all_levels:
                scoped = replace(which, tenants=scope.tenants)
                ids = self.store.dead_letters.search.newest(session, self.service, scoped, MAX_COUNT + 1)
                total = len(ids)
                truncated = len(ids) > MAX_COUNT
                if is_first:  # avoids running a text search twice
                    which = Filter(ids=tuple(ids[: limit + 1]))
                found = scope.summaries(session, which, limit=limit + 1, before=before, after=after) if ids else []
            else:
                found, resume = self._next_window(session, scope, which, before, after)
                counted, rest = (found, resume) if is_first else self._next_window(session, scope, which, None, None)
                total = max(len(counted), len(found))
                truncated = rest is not None or resume is not None
            truncated = truncated or any(each.unsearched for each in search.arguments)
            self._audit_search(session, scope, search, found if is_first and found else None)
            shown = found[:limit] if after is None else found[-limit:]
            if payload:
                self.scope.audit_list(session, "dead_letter_ids", ((each.tenant, each.id) for each in shown))
        newest, oldest = (shown[0].id, shown[-1].id) if shown else (None, None)
        if after is None:
            older = oldest if len(found) > limit else resume
            newer = None if is_first else newest
        else:
            older = oldest
            newer = newest if len(found) > limit else resume
        return Page(
            [self.to_row(each, payload=payload) for each in shown], older, newer, min(total, MAX_COUNT), truncated
        )

    def _audit_search(self, session: Session, scope: Scope, which: Filter, found: list[Summary] | None = None) -> None:
        """Record a reveal if a search names a credential, or confirms a masked value in one of its first matches."""
        if not (which.arguments or which.any_argument or which.error):
            return
        if found is None:  # the number of matches says as much as a page of them
            found = scope.summaries(session, which, limit=SEARCH_SAMPLE)
        confirmed = [(each.tenant, each.id) for each in found[:SEARCH_SAMPLE] if self._matches_masked(which, each)]
        self._audit_guess(session, which, confirmed)

    def _audit_guess(self, session: Session, which: Filter, confirmed: list[tuple[str | None, int]]) -> None:
        if confirmed:
            self.scope.audit_list(session, "dead_letter_ids", confirmed, reveal=True)
        elif (names := _list_credentials(which)) and self.scope.note_read(Action.revealed, *names):
            self.scope.audit_action(session, Action.revealed, None, searched=names)

    def _matches_masked(self, which: Filter, letter: Summary) -> bool:
        """Return whether a dead letter matches a search through a value that is masked."""
        if any((each.in_messages or {}).get(letter.id) for each in which.arguments):
            return True
        masker = self._build_masker(letter)
        values = [form for each in which.arguments for form in each.forms]
        values += [which.any_argument[1]] if which.any_argument else []
        words = (which.error or "").lower()
        error = f"{letter.error_type}: {letter.error_message}"
        if words in error.lower() and words not in masker.scrub(error).lower():
            return True
        return any(map(masker.hides, values))

    def _build_masker(self, letter: Summary) -> Masker:
        return Masker(self.harness, letter.task, letter.arguments, letter.headers, letter.content_type)

    def _match_arguments(
        self, session: Session, which: Filter, *, reveal: bool, limit: int | None = None, before: int | None = None
    ) -> tuple[list[int], int]:
        """Return the first matches' IDs, and how many were left out as masked. `reveal` records those instead."""
        if not reveal and (names := _list_credentials(which)):
            raise UsageError(f"{names[0]} is masked, and a search would confirm its value. Pass --reveal.")
        newest_first = self.store.dead_letters.search.ids(session, self.service, which)[::-1]
        candidates = [each for each in newest_first if before is None or each < before]
        ids: list[int] = []
        masked = []
        for letter in load_summaries(self.scope, session, candidates):
            if is_masked := self._matches_masked(which, letter):
                masked.append((letter.tenant, letter.id))
            if reveal or not is_masked:
                ids.append(letter.id)
            if len(ids) == limit:
                break
        if reveal:
            self._audit_guess(session, which, masked)
        return ids, 0 if reveal else len(masked)

    def _next_window(
        self, session: Session, scope: Scope, which: Filter, before: int | None, after: int | None
    ) -> tuple[list[Summary], int | None]:
        """Return the visible rows of the next window that has any, and the cursor to resume from if rows remain."""
        deadline = time.monotonic() + SKIP_TIMEOUT
        while True:
            found = scope.summaries(session, which, limit=MAX_COUNT + 1, before=before, after=after)
            if len(found) <= MAX_COUNT:
                return scope.visible(session, found), None
            window = found[:MAX_COUNT] if after is None else found[1:]
            before, after = (window[-1].id, None) if after is None else (None, window[0].id)
            if (visible := scope.visible(session, window)) or time.monotonic() > deadline:
                return visible, before or after

    def get(self, letter_id: int, *, payload: bool = True, reveal: bool = False) -> Details:
        """Return one dead letter with its state and history."""
        with self.scope.begin() as session:
            summary, stored = self.scope.load(session, letter_id, *[Permission.view_payload] * reveal)
            trail = self.store.audit.for_dead_letter(session, letter_id)
            fence = self.store.fence.get(session, stored.key)
            in_inbox = self.store.inbox.find(session, stored.key) is not None
            blocks = self.store.order.blocks(session, letter_id)
            if payload or reveal:
                self.scope.audit_read(session, stored, reveal=reveal)
        stored = with_every_argument(stored)
        summary = replace(summary, arguments=stored.payload)
        plain = unmasked_dead_letter(stored)
        letter = plain if reveal else mask_dead_letter(self.harness, stored)
        readable = payload and self.scope.may(Permission.view_payload, letter.tenant)
        if not self.scope.may(Permission.audit, letter.tenant):
            trail = [each for each in trail if each["action"] not in (Action.viewed, Action.revealed)]
        # The reason that an edit stores names the new job's ID.
        edits = (f"replaced by a new job: {each['reason']}" for each in trail if each["action"] == Action.edited)
        public_reason = next(edits, letter.discard_reason)
        row = self.to_row(summary, payload=payload)
        if reveal:
            row = replace(row, arguments=letter.payload, masked_arguments=[], error_message=letter.error_message)
        return Details(
            row,
            advise_on(self.harness, stored),
            letter.traceback if readable else "",
            [failure if readable else _without_error(failure) for failure in letter.failures],
            letter.lineage,
            letter.reviewer,
            letter.reviewed_at,
            letter.discard_reason if self.scope.may(Permission.view_payload, letter.tenant) else public_reason,
            letter.deliveries,
            letter.priority,
            letter.sequence,
            letter.message if readable else None,
            None if fence is None else str(fence.state),
            in_inbox,
            blocks,
            [present_audit_entry(each, self.scope.may(Permission.view_payload, letter.tenant)) for each in trail],
            readable and letter != plain,
        )

    def record(self, letter_id: int, *, payload: bool = True, reveal: bool = False) -> DeadLetter:
        """Return every stored column of a dead letter."""
        with self.scope.begin() as session:
            _, letter = self.scope.load(session, letter_id, Permission.view_payload)
            letter = with_every_argument(letter)
            if reveal:  # the audit entry says whether there was a secret
                plain = unmasked_dead_letter(letter)
                self.scope.audit_read(session, letter, reveal=mask_dead_letter(self.harness, letter) != plain)
                return plain
            if payload:
                self.scope.audit_read(session, letter)
        masked = mask_dead_letter(self.harness, letter)
        return masked if payload else without_payload(masked)

    def message(self, letter_id: int) -> Message:
        """Return a dead letter's exact message. This counts as a reveal if it contains secrets."""
        return self.record(letter_id, reveal=True).message

    def attached(self, letter_id: int, sha256: str) -> Attached[bytes]:
        """Return an attachment that a dead letter's arguments refer to."""
        with self.scope.begin() as session:
            _, letter = self.scope.load(session, letter_id, Permission.view_payload)
            reference = next((each for each in find_attachments(letter.message) if each[ATTACHED] == sha256), None)
            if reference is not None:
                self.scope.audit_read(session, letter)
        try:
            return TypeAdapter(Attached[bytes]).validate_python(reference)
        except ValidationError:  # missing or malformed
            raise NotFound("No such attachment.") from None

    def form(self, letter_id: int) -> Form:
        """Return the schema and masked values for editing a dead letter's arguments."""
        with self.scope.begin() as session:
            _, letter = self.scope.load(session, letter_id, Permission.view_payload, Permission.edit)
            self.scope.audit_read(session, letter)
        return build_form(self.harness, letter)

    def select_pending(self, which: Filter, limit: int) -> list[tuple[int, int]]:
        """Return the ID and replay count of the oldest pending dead letters that match."""
        scope = self.scope.for_filter(which)
        if which.status not in (None, "pending_review"):
            return []
        which = replace(which, status="pending_review", tenants=scope.tenants)
        with self.scope.begin() as session:
            which = search_messages(scope, session, which)
            self._audit_search(session, scope, which)
            if scope.sees_all_levels:
                return self.store.dead_letters.search.chosen(session, self.service, which, limit)

            def fetch(last: Summary | None, size: int) -> list[Summary]:
                return scope.summaries(session, which, limit=size, after=last.id if last else 0)[::-1]

            return [(each.id, each.replays) for each in scope.scan(session, fetch, scope.visible, limit)]

    def _read_distinct(self, ids: Sequence[int], *columns: Any, **which: Any) -> Sequence[Any]:
        """Return the distinct values that these dead letters have in some columns. `which` narrows the filter."""
        if not ids:
            return []
        selected = Filter(ids=tuple(ids), tenants=self.scope.tenants, **which)
        query = select(*columns).where(*selected.terms(self.store.dead_letters.table, self.service)).distinct()
        with self.scope.begin() as session:
            return session.execute(query).all()

    def reject_finished(self, ids: Sequence[int]) -> None:
        """Raise NotConfirmed if the task of any of these open dead letters swallowed its error and returned."""
        t = self.store.dead_letters.table
        if found := self._read_distinct(ids, t.c.id, reason=Reason.swallowed, unresolved=True):
            raise build_not_confirmed(sorted(row.id for row in found))

    def would_overtake(self, ids: Sequence[int]) -> bool:
        """Return whether a replay of these dead letters would overtake another one of an ordering key."""
        with self.scope.begin() as session:
            return bool(self.store.get(ReplayOrder).find_overtaken(session, self.service, ids))

    def sort_for_replay(self, ids: Sequence[int]) -> list[int]:
        """Return the IDs with those of each ordering key in its order."""
        with self.scope.begin() as session:
            return sort_within_keys(ids, self.store.get(ReplayOrder).read_keys(session, self.service, ids))

    def get_replay_warning(self, ids: Sequence[int]) -> str:
        """Return a warning if a replay of any of these dead letters may repeat work or leaves a chord failed."""
        t = self.store.dead_letters.table
        in_chord = t.c.failures.contains([{FAILED_CHORD: True}]).label("in_chord")
        may_run = (t.c.error_type == VANISHED).label("may_run")
        rows = self._read_distinct(ids, t.c.consumer, t.c.task, in_chord, may_run)
        warnings = {get_replay_warning(row.consumer, atomic=self.harness.is_atomic(row.task)) for row in rows}
        warning = " ".join(sorted(warnings - {""}))
        if any(row.may_run for row in rows):
            warning = f"{warning} {STALL_WARNING}"
        return f"{warning} {CHORD_WARNING}" if any(row.in_chord for row in rows) else warning

    def find_queues(self, ids: Sequence[int], to_queue: str | None = None) -> ReplayQueues:
        """Return the queues to which a replay would send the open ones of these dead letters."""
        if not ids:
            return ReplayQueues()
        which = Filter(ids=tuple(ids), tenants=self.scope.tenants)
        with self.scope.begin() as session:
            return find_queues(session, self.store, self.service, which, to_queue)

    def list_reasons(self, ids: Sequence[int]) -> set[str]:
        """Return the distinct reasons of these dead letters."""
        return {row.reason for row in self._read_distinct(ids, self.store.dead_letters.table.c.reason)}

    def has_raised_limits(self, ids: Sequence[int]) -> bool:
        """Return whether clearing the stored time limits gives some of these dead letters more time, and none less.

        A stored limit that its task does not declare counts as shortened, since clearing it could leave none.
        """
        t = self.store.dead_letters.table
        header = func.substring(func.encode(t.c.headers, "escape"), _TIME_LIMITS)
        is_raised = False
        for name, limits in self._read_distinct(ids, t.c.task, header, unresolved=True):
            for option, stored in zip(("time_limit", "soft_time_limit"), json.loads(limits or "[]"), strict=False):
                if not stored:
                    continue
                declared = getattr(self.harness.app.tasks.get(name), option, None)
                if not isinstance(declared, int | float) or declared < stored:
                    return False
                is_raised |= declared > stored
        return is_raised

    def find_successions(self, rows: Iterable[Row]) -> dict[int, str]:
        """Return `edited` or `superseded` for each of these dead letters that was closed in favour of another."""
        if not (ids := tuple(row.id for row in rows if row.resolved_at is not None)):
            return {}
        which: dict[str, Any] = {"letter_id": ids, "action": (Action.edited, Action.superseded)}
        with self.scope.begin() as session:
            entries = self.store.audit.find(session, self.service, limit=len(ids), **which)
        return {entry["letter_id"]: entry["action"] for entry in entries}

    def distinct_errors(self, ids: Sequence[int]) -> list[ErrorGroup]:
        """Group dead letters that `select_pending` returned by their error, most frequent first."""
        self.scope.require(Permission.view)
        with self.scope.begin() as session:
            groups = self.store.dead_letters.search.error_groups(
                session, self.service, ids, self.scope.tenants, MAX_ERROR_GROUPS
            )
            examples = {
                key: self.to_row(each, payload=False) for key, each in self.scope.visible_by_id(session, groups).items()
            }
        return [
            ErrorGroup(row.task, row.error_type, row.error_message, count)
            for key, count in groups.items()
            if (row := examples.get(key))
        ]

    def list_records(
        self, which: Filter, *, limit: int, before: int | None = None, reveal: bool = False
    ) -> tuple[list[DeadLetter], int]:
        """Return a page of dead letters without payloads or tracebacks, newest first, and the number of matches.

        The read is audited, unless the connection is read-only. A masked argument matches only with `reveal`.
        """
        self.scope.require_everything(Permission.view_payload)
        is_audited = not self.scope.is_read_only()
        with self.scope.begin() as session:
            which = search_messages(self.scope, session, which)
            total = self.store.dead_letters.search.count(session, self.service, which)
            if which.arguments:
                ids, skipped = self._match_arguments(session, which, reveal=reveal, limit=limit)
                total -= skipped
                if before is not None:  # the first page has been read so that the total alone confirms no secret
                    ids, _ = self._match_arguments(session, which, reveal=reveal, limit=limit, before=before)
                which = Filter(ids=tuple(ids) or (0,))  # no ID is 0
            found = self.store.dead_letters.find(
                session, self.service, which, limit=limit, before=before, with_body=False
            )
            if is_audited:
                self.scope.audit_list(session, "dead_letter_ids", ((each.tenant, each.id) for each in found))
        return [self._to_listed(each) for each in found], total

    def _to_listed(self, letter: DeadLetter) -> DeadLetter:
        """Mask only the error, and drop whatever else could hold a secret."""
        view = letter.payload
        if is_call(view) and not may_quote(letter.error_message, view):  # so it does not matter which are secret
            view = {"args": [], "kwargs": {}}
        masker = Masker(self.harness, letter.task, view, letter.message.headers, letter.message.content_type)
        listed = replace(letter, error_message=masker.scrub(letter.error_message), traceback="", failures=[])
        return without_payload(listed)

    def search_arguments(self, which: Filter, *, reveal: bool = False) -> Filter:
        """Return the filter with the `in_messages` and `unsearched` of its arguments filled in."""
        if not which.arguments:
            return which
        self.scope.require_everything(Permission.view_payload)
        with self.scope.begin() as session:
            return search_messages(self.scope, session, which, reveal=reveal)

    def search_errors(self, which: Filter, *, reveal: bool) -> Filter:
        """Replace a filter's `error` with the IDs that it matches, for a caller that needs every match.

        A match in the masked part of an error is left out. With `reveal`, it is kept and audited.
        """
        if not (words := which.error):
            return which
        self.scope.require_everything(Permission.view_payload)
        ids: list[int] = []
        masked: list[tuple[str | None, int]] = []
        before = None
        with self.scope.begin() as session:
            which = search_messages(self.scope, session, which)
            while found := self.scope.summaries(session, which, limit=ERROR_BATCH, before=before):
                for letter in found:
                    if is_masked := self._matches_masked_error(words, letter):
                        masked.append((letter.tenant, letter.id))
                    if reveal or not is_masked:
                        ids.append(letter.id)
                before = found[-1].id
            if reveal:
                self.scope.audit_list(session, "dead_letter_ids", masked, reveal=True)
        return replace(which, error=None, ids=tuple(ids) or (0,))  # no row has the ID 0

    def _matches_masked_error(self, words: str, letter: Summary) -> bool:
        shown = self.to_row(letter, payload=False).error_message
        return shown != letter.error_message and words.lower() not in f"{letter.error_type}: {shown}".lower()

    def matching_ids(self, which: Filter, *, reveal: bool = False) -> list[int]:
        """Return the IDs of all matching dead letters, oldest first. A masked argument matches only with `reveal`."""
        self.scope.require_everything(Permission.view_payload)
        with self.scope.begin() as session:
            if which.arguments:
                which = search_messages(self.scope, session, which)
                return self._match_arguments(session, which, reveal=reveal)[0][::-1]
            return self.store.dead_letters.search.ids(session, self.service, which)

    def task_names(self) -> set[str]:
        """Return the app's tasks, and any others that have dead letters."""
        self.scope.require_everything()
        t = self.store.dead_letters.table.c
        with self.scope.begin() as session:
            stored = {*session.scalars(select(t.task).where(t.service == self.service).distinct())}
        return stored | {name for name in self.harness.app.tasks if not name.startswith("celery.")}

    def to_row(self, letter: Summary, *, payload: bool) -> Row:
        """Mask a visible dead letter for display."""
        readable = self.scope.may(Permission.view_payload, letter.tenant)
        masker = self._build_masker(letter)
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
            advice_for(letter.reason, letter.consumer, job_id=letter.job_id, fingerprint=letter.fingerprint).said,
            letter.status,
            count_attempts(letter.reason, letter.attempts),
            letter.error_type,
            masker.scrub(letter.error_message) if readable else None,
            letter.fingerprint,
            letter.replays,
            letter.surfaced,
            is_job(self.harness.app.tasks.get(letter.task)),
            letter.died_at,
            letter.created_at,
            letter.updated_at,
            letter.resolved_at,
            masker.arguments if readable and payload else None,
            masker.masked_arguments if readable else [],
        )


def advise_on(harness: Runtime, letter: DeadLetter) -> Advice:
    """Return the advice for a dead letter, given the options that its job has now."""
    return advice_for(
        letter.reason,
        letter.consumer,
        atomic=harness.is_atomic(letter.task),
        external=harness.is_external(letter.task),
        job_id=letter.job_id,
        fingerprint=letter.fingerprint,
        failures=letter.failures,
    )


def _without_error(failure: FailureRecord) -> PartialFailure:
    shown: Final = ("at", "attempt", "worker", "kind", "stopped_run")
    return cast(PartialFailure, {name: failure[name] for name in shown if name in failure})


def _list_credentials(which: Filter) -> list[str]:
    """Return the searched names under which the searched value would be masked."""
    return [each.name for each in which.arguments if mask_by_name(each.value, each.name) != each.value]

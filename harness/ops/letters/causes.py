"""Read, annotate and mute causes on behalf of one identity.

With full clearance they come from the counter tables. Those counts would disclose hidden dead letters, so with limited
clearance they are built from the visible rows among the newest thousand.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

from harness.arguments.redaction import MASK
from harness.db.database import Database
from harness.failures.failure import Reason
from harness.failures.reasons import CHECK_BEFORE_REPLAY
from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator, Scope
from harness.ops.errors import Forbidden, NotFound
from harness.ops.jobs.reading import JobReader
from harness.ops.letters.cause_queries import LONGEST_MESSAGE, STILL_FAILING, Cause, Causes, Retries, State
from harness.ops.letters.message_samples import MessageSamples, Sampling, limit_to_tenant
from harness.ops.letters.reading import MAX_COUNT, DeadLetterReader
from harness.ops.letters.retry_reading import RetryReader
from harness.ops.records import Row
from harness.schema.tables import SLOT
from harness.store.audit import Action
from harness.store.dead_letter_search import Filter
from harness.store.store import Store

#: Lag in seconds after which the reader updates the counters itself.
MAX_LAG = 10.0
#: Number of five-minute bars.
BARS = 36


def count_causes(database: Database, store: Store, service: str) -> int:
    """Fold pending dead letter changes into the cause counters, and return how many there were."""
    with database.begin("count_causes") as session:
        return store.get(Causes).count(session, service) if store.get(Causes).exists(session) else 0


class CauseReader:
    """Query the causes that `scope` may see. Methods may raise Forbidden, NotFound or DatabaseUnavailable."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.store = scope.store.get(Causes)
        self.service = scope.service
        #: Set when limited clearance made the counts cover only the newest dead letters.
        self.is_partial = False
        self._known: tuple[list[str], list[str], int] | None = None

    def find(
        self, *, tenant: str | None = None, closed: bool = False, limit: int = 50, offset: int = 0, **which: Any
    ) -> list[Cause]:
        """Return matching causes, most urgent first. `which` is passed to `Causes.find`."""
        self.scope.require(Permission.view)
        if which.get("words") and Permission.view_payload not in self.scope.permissions:
            readable = CauseReader(self.scope.narrowed(Permission.view_payload))
            return readable.find(tenant=tenant, closed=closed, limit=limit, offset=offset, **which)
        if not self.scope.sees_all_levels:
            found = [] if closed else [cause for cause in self._build_causes(tenant) if _matches(cause, **which)]
            found = found[offset : offset + limit]
            replaying = {cause.id: self._list_replaying(cause, tenant) for cause in found if cause.replaying}
            return _add_retries(found, RetryReader(self.scope).of_letters(replaying))
        options = {"states": [State.closed] if closed else None, "limit": limit, "offset": offset, **which}
        if "ids" in which or "consumer" in which:  # a single cause is cheap and must be current
            return self._find(tenant, options)
        key = (f"{name}={value}" for name, value in options.items())
        return self.scope.cached(lambda: self._find(tenant, options), "causes", tenant, *key)

    def _find(self, tenant: str | None, options: dict[str, Any]) -> list[Cause]:
        with self.scope.begin() as session:
            is_late = self.store.lag(session, self.service) > MAX_LAG
        if is_late and not self.scope.is_read_only():
            count_causes(self.scope.database, self.scope.store, self.service)
        tenants = self._tenants(tenant)
        with self.scope.begin() as session:
            found = self.store.find(session, self.service, tenants, **options)
        # A match in the masked part of an error would confirm a guess at it.
        words = options.get("words")
        found = self._redact(found, tenant, prefers_pending=not words)  # a search shows the error that it has matched
        found = [each for each in found if MASK not in each.error_message or _has_words(each, words)]
        return _add_retries(found, RetryReader(self.scope).of_causes(found, tenant))

    def get(self, cause_id: int, tenant: str | None = None) -> Cause:
        """Return one cause, counting only `tenant` if given. Raises NotFound if none of its dead letters is visible."""
        found = self.find(ids=[cause_id], tenant=tenant, limit=1)
        if not found:
            raise NotFound("No such cause.")
        return found[0]

    def of(self, row: Row) -> Cause | None:
        """Return a dead letter's cause, or None if it has not been counted yet."""
        found = self.find(limit=1, consumer=row.consumer, reason=Reason(row.reason), fingerprint=row.fingerprint)
        return next(iter(found), None)

    def bars(self, causes: Iterable[Cause], tenant: str | None = None) -> dict[int, list[int]]:
        """Return each cause's failures per five minutes for the last three hours, newest last.

        With limited clearance, a job that failed again after a replay counts only once.
        """
        ids = [cause.id for cause in causes]
        if self.scope.sees_all_levels:
            with self.scope.begin() as session:
                return self.store.bars(session, ids, self._tenants(tenant), BARS)
        numbers = {key: cause.id for key, cause in self._read_stored().items()}
        bars = {number: [0] * BARS for number in ids}
        slot = int(datetime.now(UTC).timestamp()) // SLOT
        for row in self._rows:
            number = numbers.get(_key(row))
            ago = slot - int(row.died_at.timestamp()) // SLOT
            if number in bars and 0 <= ago < BARS and tenant in (None, row.tenant):
                bars[number][BARS - 1 - ago] += 1
        return bars

    def affected(self, cause: Cause, tenant: str | None = None) -> list[tuple[str | None, int]]:
        """Return the number of open dead letters per tenant, largest first."""
        if not self.scope.sees_all_levels:
            return Counter(row.tenant for row in self.list_visible(cause) if tenant in (None, row.tenant)).most_common()
        with self.scope.begin() as session:
            return self.store.affected(session, cause.id, self._tenants(tenant))

    def names(self) -> tuple[list[str], list[str], int]:
        """Return the tasks and tenants that have dead letters, and the number of open ones."""
        if self._known is None:
            self._known = self.scope.cached(self._find_names, "names")
        return self._known

    def _find_names(self) -> tuple[list[str], list[str], int]:
        if self.scope.sees_all_levels:
            with self.scope.begin() as session:
                rows = [tuple(row) for row in self.store.names(session, self.service, self._tenants())]
        else:
            rows = [(row.task, row.tenant, 1) for row in self._rows]
        jobs = {task for task, _, _ in rows}
        tenants = {tenant for _, tenant, _ in rows if tenant}
        return sorted(jobs), sorted(tenants), sum(count for _, _, count in rows)

    def _tenants(self, tenant: str | None = None) -> list[str | None] | None:
        """Return the tenants to count, in the form that `Causes` expects."""
        names = self.scope.tenants.names
        if tenant is not None:
            return [tenant] if names is None or tenant in names else []
        if names is None:
            # Rows without a tenant require the platform permission.
            return None if self.scope.tenants.unowned else self._named()
        return [*names]

    def _named(self) -> list[str | None]:
        def find() -> list[str | None]:
            with self.scope.begin() as session:
                return [*{row.tenant for row in self.store.names(session, self.service) if row.tenant}]

        return self.scope.cached(find, "tenants")

    def _redact(self, causes: list[Cause], tenant: str | None, *, prefers_pending: bool) -> list[Cause]:
        """Mask each error through its dead letter, and hide what operators of other tenants have written."""
        shown = {cause.id: cause.newest or 0 for cause in causes}
        rows = self._read_rows(shown.values())
        pending = {row.id for row in rows if row.status == "pending_review"}
        # Once the newest dead letter has been replayed or discarded, the remaining ones may have another error.
        if prefers_pending and (stale := [cause for cause in causes if cause.pending and cause.newest not in pending]):
            shown |= (newest := self._find_newest_pending(stale, tenant))
            rows += self._read_rows(newest.values())
        errors = {(row.id, row.fingerprint): (row.error_message or "")[:LONGEST_MESSAGE] for row in rows}
        readable = self.scope.identity.tenants_for(Permission.view_payload).names

        def redact(cause: Cause) -> Cause:
            if self.scope.tenants.names is not None:
                cause = replace(cause, muted_by=None, muted_reason=None)
            notes = [
                note
                for note in cause.notes
                if readable is None or (note.get("tenants") and readable.issuperset(note["tenants"]))
            ]
            error = errors.get((shown[cause.id], cause.fingerprint))
            return replace(cause, notes=notes, error_message=self._any_error(cause) if error is None else error)

        return [redact(cause) for cause in causes]

    def _read_rows(self, letter_ids: Iterable[int]) -> list[Row]:
        ids = tuple(filter(None, letter_ids))
        return DeadLetterReader(self.scope).find(Filter(ids=ids), limit=len(ids), payload=False).rows if ids else []

    def _find_newest_pending(self, causes: list[Cause], tenant: str | None) -> dict[int, int]:
        """Return the ID of each cause's newest pending dead letter."""
        sampling = Sampling(limit_to_tenant(self.scope.tenants, tenant), 1, is_pending=True)
        with self.scope.begin() as session:
            samples = self.scope.store.get(MessageSamples).read_newest(session, causes, sampling)
        return {cause_id: max(sample) for cause_id, sample in samples.items()}

    def _any_error(self, cause: Cause) -> str:
        """Return an error of a cause whose newest dead letter was pruned, or failed differently on replay."""
        which = Filter(consumer=cause.consumer, reason=cause.reason, fingerprint=cause.fingerprint)
        rows = DeadLetterReader(self.scope).find(which, limit=1, payload=False).rows
        return (rows[0].error_message or "")[:LONGEST_MESSAGE] if rows else ""

    # -- limited clearance ---------------------------------------------------------------------------------------------

    def list_visible(self, cause: Cause) -> list[Row]:
        """Return the visible open dead letters of a cause, among the newest of all causes."""
        return [row for row in self._rows if _key(row) == _key(cause)]

    def _list_replaying(self, cause: Cause, tenant: str | None) -> list[int]:
        return [row.id for row in self.list_visible(cause) if row.status == "replayed" and tenant in (None, row.tenant)]

    @cached_property
    def _rows(self) -> list[Row]:
        """The visible open dead letters."""
        page = DeadLetterReader(self.scope).find(Filter(unresolved=True), limit=MAX_COUNT, payload=False)
        self.is_partial = page.truncated
        return page.rows

    def _read_stored(self) -> dict[tuple[str, str, str], Cause]:
        """Return every cause by its key. Their counts include what this operator may not see."""
        with self.scope.begin() as session:
            found = self.store.find(session, self.service, states=[*State], limit=None)
        return {_key(cause): cause for cause in found}

    def _build_causes(self, tenant: str | None) -> list[Cause]:
        groups: dict[tuple[str, str, str], list[Row]] = defaultdict(list)
        for row in self._rows:
            if tenant is None or row.tenant == tenant:
                groups[_key(row)].append(row)
        if not groups:
            return []
        keys = {key["letter_id"] for key in JobReader(self.scope).blocked_keys(limit=MAX_COUNT) if key["waiting"]}
        stored = self._read_stored()
        causes = [_cause(stored[key], rows, keys) for key, rows in groups.items() if key in stored]
        return sorted(causes, key=lambda cause: ([*State].index(cause.state), -cause.open, -cause.id))


class CauseTriage(Collaborator):
    """Act on causes. `CauseReader` queries them."""

    def add_note(self, cause_id: int, note: str) -> None:
        """Add a note to a cause. Only identities that can read all of the author's tenants will see it."""
        CauseReader(self.scope.narrowed(Permission.replay)).get(cause_id)
        with self.scope.begin() as session:
            author = self.actor
            tenants = self.scope.tenants.names
            self.store.get(Causes).add_note(session, self.service, cause_id, author, check_reason(note), tenants)

    @property
    def may_mute(self) -> bool:
        """A cause's alert covers every tenant, including those that fail later, so muting it requires them all."""
        return self.scope.identity.tenants_for(Permission.view, Permission.replay).names is None

    def mute(self, cause_id: int, reason: str, seconds: float) -> None:
        """Suppress a cause's alerts for `seconds`. 0 ends the mute."""
        cause, reason = CauseReader(self.scope).get(cause_id), check_reason(reason)
        if not self.may_mute:
            raise Forbidden(Permission.replay, "for all tenants")
        with self.scope.begin() as session:
            if seconds:
                self.store.get(Causes).mute(session, self.service, cause_id, self.actor, reason, seconds)
            else:
                self.store.get(Causes).unmute(session, self.service, cause_id)
            self.scope.audit_action(session, Action.muted, reason, cause_id=cause_id, task=cause.task, seconds=seconds)

    def update(self) -> None:
        """Bring the cause counters up to date without waiting for the watch process."""
        with self.scope.begin_with(self.store.get(Causes)) as session:
            self.store.get(Causes).count(session, self.service)


def _add_retries(causes: list[Cause], retries: dict[int, Retries]) -> list[Cause]:
    return [replace(cause, retries=retries[cause.id]) if cause.id in retries else cause for cause in causes]


def _key(one: Row | Cause) -> tuple[str, str, str]:
    return one.consumer, str(one.reason), one.fingerprint


def _cause(stored: Cause, rows: Sequence[Row], blocking: set[int]) -> Cause:
    """Build a cause as if these were its only dead letters."""
    newest = max(rows, key=lambda row: row.died_at)
    pending = [row for row in rows if row.status == "pending_review"]
    again = sum(row.replays > 0 for row in pending)
    blocks = sum(row.id in blocking for row in rows)
    reason = Reason(newest.reason)
    if reason is Reason.revoked:
        state = State.blocked if blocks else State.cancelled
    elif (datetime.now(UTC) - newest.died_at).total_seconds() < STILL_FAILING and pending:
        state = State.still_failing
    elif blocks:
        state = State.blocked
    elif again:
        state = State.failed_again
    elif reason in CHECK_BEFORE_REPLAY:
        state = State.in_doubt
    else:
        state = State.replaying if len(pending) < len(rows) else State.quiet
    return Cause(
        id=stored.id,
        service=stored.service,
        consumer=newest.consumer,
        task=newest.task,
        reason=reason,
        fingerprint=newest.fingerprint,
        error_type=newest.error_type,
        error_message=newest.error_message or "",
        state=state,
        pending=len(pending),
        failed_again=again,
        surfaced=sum(row.surfaced is not None for row in pending),
        replaying=len(rows) - len(pending),
        resolved=0,
        discarded=0,
        blocks=blocks,
        first_at=min(row.created_at for row in rows),
        died_at=newest.died_at,
        succeeded_at=None,
        newest=newest.id,
        notes=[],
        muted_until=None,
        muted_by=None,
        muted_reason=None,
        is_expected=stored.is_expected,
    )


def _has_words(cause: Cause, words: str | None) -> bool:
    return words is None or words.lower() in f"{cause.error_type}: {cause.error_message}".lower()


def _matches(
    cause: Cause,
    *,
    ids: Sequence[int] | None = None,
    consumer: str | None = None,
    task: str | None = None,
    reason: Reason | None = None,
    fingerprint: str | None = None,
    words: str | None = None,
    newer: float | None = None,
    muted: bool | None = None,
) -> bool:
    """Apply the filters of `Causes.find` in memory."""
    age = (datetime.now(UTC) - cause.died_at).total_seconds() if cause.died_at else 0.0
    return (
        (ids is None or cause.id in ids)
        and (consumer is None or cause.consumer == consumer)
        and (task is None or cause.task == task)
        and (reason is None or cause.reason is reason)
        and (fingerprint is None or cause.fingerprint == fingerprint)
        and _has_words(cause, words)
        and (newer is None or age < newer)
        and not muted
    )

"""`harness.dead_letters()`: the console's operations, for an application's own views, tasks and tests."""

import asyncio
import builtins
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Any, Literal, TypedDict, Unpack
from weakref import WeakSet

from harness.arguments.masks import mark_masks
from harness.arguments.message import job_key
from harness.core.errors import NoSuchDeadLetter, UsageError
from harness.core.job_ids import JobId
from harness.failures.failure import Reason
from harness.jobs.masking import Masker
from harness.maintenance.replay import Result
from harness.ops.access.identity import HIGHEST, Identity, Permission
from harness.ops.access.masking import import_task_modules
from harness.ops.access.scope import Scope
from harness.ops.errors import NotFound
from harness.ops.letters.actions import DeadLetterReview
from harness.ops.letters.reading import DeadLetterReader
from harness.ops.request import (
    read_choice,
    read_count,
    read_flag,
    read_job_id,
    read_letter_id,
    read_status,
    read_task,
    read_text,
    read_time,
)
from harness.runtime import Runtime
from harness.store.dead_letter_search import Filter
from harness.store.dead_letters import DeadLetter, Destination
from harness.transaction.transaction import suspended

log = logging.getLogger("harness")

#: The harnesses whose task modules this process has imported.
_imported: WeakSet[Runtime] = WeakSet()


class Filters(TypedDict, total=False):
    """The keywords that select dead letters."""

    status: Literal["pending_review", "replayed", "discarded", "all"] | None
    unresolved: bool | None
    task: Any
    job_id: JobId | None
    reason: str | None
    since: datetime | None
    until: datetime | None


@dataclass(frozen=True, slots=True)
class DeadLetterInfo:
    """A snapshot of one dead letter. Its fields are columns of `dead_letters`, with their secrets masked.

    `masked_arguments` has a JSON pointer for each masked value in `payload`, such as `/kwargs/token`. Sending
    such a value to a task raises `UsageError`.
    """

    id: int
    job_id: str
    task: str
    queue: str
    tenant: str | None
    payload: Any
    reason: str
    attempts: int
    error_type: str
    error_message: str
    traceback: str
    status: str
    replays: int
    reviewer: str | None
    discard_reason: str | None
    created_at: datetime
    resolved_at: datetime | None
    masked_arguments: tuple[str, ...] = ()


class DeadLetterClient:
    """The dead letters of a service or of one tenant, as `Harness.dead_letters` returns them.

    Each call commits independently of the caller's transaction. It raises `UsageError` for an invalid argument, and
    `DatabaseUnavailable` if PostgreSQL is unreachable.
    """

    def __init__(self, harness: Runtime, actor: str, tenant: str | None) -> None:
        self._harness = harness
        self._tenant = tenant
        if tenant is None:
            self._identity = Identity.superuser(actor)
        else:
            permissions = frozenset(Permission) - {Permission.platform}
            self._identity = Identity(actor, permissions, frozenset([tenant]), HIGHEST)

    def list(self, *, limit: int = 50, offset: int = 0, **filters: Unpack[Filters]) -> builtins.list[DeadLetterInfo]:
        """Read a page of dead letters, newest first. The read is audited.

        Args:
            limit, offset: The size of the page, and the number of matches to skip.
            filters: `task` (a task or its name), `job_id`, `reason`, and `since` and `until` for the time of creation.
                `status` is "pending_review" by default, or else "replayed", "discarded" or "all". `unresolved=True`
                selects the pending ones and those that are being replayed. A filter that is None is ignored.

        Returns:
            Those that match every filter.
        """
        which = _build_filter(filters, self._tenant)
        page = {"limit": read_count(limit, "limit"), "offset": read_count(offset, "offset")}
        with self._open() as scope:
            self._load_type_hints()
            with scope.begin() as session:
                found = scope.store.dead_letters.find_page(session, scope.service, which, **page)
                scope.audit_list(session, "dead_letter_ids", ((each.tenant, each.id) for each in found))
        return [self._describe(each) for each in found]

    def count(self, **filters: Unpack[Filters]) -> int:
        """Count dead letters.

        Args:
            filters: As for `list`.

        Returns:
            The exact number of matches.
        """
        which = _build_filter(filters, self._tenant)
        with self._open() as scope, scope.begin() as session:
            return scope.store.dead_letters.search.count(session, scope.service, which)

    def get(self, letter_id: int) -> DeadLetterInfo | None:
        """Read one dead letter, open or closed. The read is audited.

        Args:
            letter_id: The dead letter's `id`, which is not its job's ID.

        Returns:
            The dead letter, or None if it is unknown or another tenant's.
        """
        with suppress(NoSuchDeadLetter), self._open() as scope:
            self._load_type_hints()
            number = read_letter_id(letter_id)
            with scope.begin() as session:
                _, letter = scope.load(session, number, Permission.view_payload)
                scope.audit_read(session, letter)
            return self._describe(letter)
        return None

    def replay(
        self,
        letter_id: int,
        *,
        reason: str | None = None,
        current_limits: bool = False,
        to_queue: str | None = None,
        rerun_finished: bool = False,
        no_effect: bool = False,
        out_of_order: bool = False,
    ) -> Literal["replayed", "resolved"]:
        """Run a dead letter's job again, with the same ID and a full set of attempts.

        Args:
            letter_id: As for `get`.
            reason: The explanation, for the audit log.
            current_limits: Erase the message's time limits, even the sender's, so that the worker's own apply.
            to_queue: Send it to this queue instead of its own. This also moves a replayed job that still waits.
            rerun_finished: Confirm the replay of a `swallowed` error, whose task returned normally.
            no_effect: State that an `outcome_unknown` or `too_old` job did not take effect. `reason` is the evidence.
            out_of_order: Let it overtake an earlier `pending_review` dead letter of its ordering key.

        Returns:
            "replayed", or "resolved" if its job had already succeeded.

        Raises:
            NoSuchDeadLetter: It is unknown or another tenant's.
            Refused: It is closed, already replayed, unconfirmed or cannot be replayed. Nothing was changed.
        """
        note = None if reason is None else read_text(reason, "reason", may_be_empty=True)
        queue = None if to_queue is None else read_text(to_queue, "to_queue")
        to = Destination(queue=queue, current_limits=read_flag(current_limits, "current_limits"))
        is_confirmed = read_flag(rerun_finished, "rerun_finished")
        is_stated = read_flag(no_effect, "no_effect")
        may_overtake = read_flag(out_of_order, "out_of_order")
        with self._open() as scope:
            number = read_letter_id(letter_id)
            queues = DeadLetterReader(scope).find_queues([number], queue)  # a replay closes a tracked task's letter
            result = DeadLetterReview(scope).replay(
                number, note, to=to, rerun_finished=is_confirmed, no_effect=is_stated, out_of_order=may_overtake
            )
        if result is not Result.resolved and queues.warning:
            log.warning("%s", queues.warning)
        return "resolved" if result is Result.resolved else "replayed"

    def discard(self, letter_id: int, *, reason: str) -> Literal["discarded", "resolved"]:
        """Close a dead letter without running its job. This cannot be undone.

        Args:
            letter_id, reason: As for `replay`.

        Returns:
            "discarded", or "resolved" if its job had already succeeded.

        Raises:
            NoSuchDeadLetter: It is unknown or another tenant's.
            Refused: It is closed or is being replayed, or `reason` is empty. Nothing was changed.
        """
        note = read_text(reason, "reason", may_be_empty=True)
        with self._open() as scope:
            number = read_letter_id(letter_id)
            with scope.begin():
                pass  # this replaces a connection that was dropped without notice, which the action must not do itself
            result = DeadLetterReview(scope).discard(number, note)
        return "resolved" if result is Result.resolved else "discarded"

    async def alist(
        self, *, limit: int = 50, offset: int = 0, **filters: Unpack[Filters]
    ) -> builtins.list[DeadLetterInfo]:
        """Like `list`, without blocking the event loop."""
        return await asyncio.to_thread(self.list, limit=limit, offset=offset, **filters)

    async def acount(self, **filters: Unpack[Filters]) -> int:
        """Like `count`, without blocking the event loop."""
        return await asyncio.to_thread(self.count, **filters)

    async def aget(self, letter_id: int) -> DeadLetterInfo | None:
        """Like `get`, without blocking the event loop."""
        return await asyncio.to_thread(self.get, letter_id)

    async def areplay(
        self,
        letter_id: int,
        *,
        reason: str | None = None,
        current_limits: bool = False,
        to_queue: str | None = None,
        rerun_finished: bool = False,
        no_effect: bool = False,
        out_of_order: bool = False,
    ) -> Literal["replayed", "resolved"]:
        """Like `replay`, without blocking the event loop."""
        return await asyncio.to_thread(
            self.replay,
            letter_id,
            reason=reason,
            current_limits=current_limits,
            to_queue=to_queue,
            rerun_finished=rerun_finished,
            no_effect=no_effect,
            out_of_order=out_of_order,
        )

    async def adiscard(self, letter_id: int, *, reason: str) -> Literal["discarded", "resolved"]:
        """Like `discard`, without blocking the event loop."""
        return await asyncio.to_thread(self.discard, letter_id, reason=reason)

    @contextmanager
    def _open(self) -> Iterator[Scope]:
        """Build the scope of one call. A client may outlive the harness's database, which each test replaces."""
        try:
            with suspended():
                yield Scope(self._harness, self._identity)
        except NotFound, NoSuchDeadLetter:
            raise NoSuchDeadLetter("No such dead letter.") from None

    def _load_type_hints(self) -> None:
        """Import the tasks once. A worker already has."""
        if self._harness not in _imported and not self._harness.app.loader.worker_initialized:
            import_task_modules(self._harness)
            _imported.add(self._harness)

    def _describe(self, letter: DeadLetter) -> DeadLetterInfo:
        """Mask only what is shown. The message and the earlier failures would take most of a page's time."""
        message = letter.message
        masker = Masker(self._harness, letter.task, letter.payload, message.headers, message.content_type)
        places = tuple(masker.masked_arguments)
        derived = {
            "queue": message.queue,
            "reason": str(letter.reason),
            "payload": mark_masks(masker.arguments, set(places)) if places else masker.arguments,
            "masked_arguments": places,
            "error_message": masker.scrub(letter.error_message),
            "traceback": masker.scrub(letter.traceback),
        }
        copied = {each.name: getattr(letter, each.name) for each in fields(DeadLetterInfo) if each.name not in derived}
        return DeadLetterInfo(**copied | derived)


def _build_filter(filters: Filters, tenant: str | None) -> Filter:
    """Return the selection that these keywords make among a tenant's dead letters, or among all for None."""
    if unknown := sorted(filters.keys() - Filters.__optional_keys__):
        raise UsageError(f"{unknown[0]}= is not a filter. Use {', '.join(sorted(Filters.__optional_keys__))}.")
    given = {name: value for name, value in filters.items() if value is not None}
    unresolved = read_flag(given.get("unresolved", False), "unresolved")
    return Filter(
        tenant=tenant,
        status=read_status(given.get("status", "all" if unresolved else "pending_review")),
        unresolved=unresolved,
        task=read_task(given.get("task")),
        job_id=job_key(read_job_id(given["job_id"]), b"") if "job_id" in given else None,
        reason=read_choice(given["reason"], "reason", Reason) if "reason" in given else None,
        since=read_time(given.get("since"), "since"),
        until=read_time(given.get("until"), "until"),
    )

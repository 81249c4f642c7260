"""`Admin`: the single entry point for operator actions from the CLI, the HTTP API, the console and the Django admin."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, cast

from sqlalchemy.orm import Session

from harness.admin import bulk, steer
from harness.admin.causes import CauseReader
from harness.admin.edit import edit, validate_edit
from harness.admin.errors import Forbidden, NotFound, requiring_audit
from harness.admin.history import waiting
from harness.admin.identity import Permission
from harness.admin.platform import PlatformAdmin
from harness.admin.reader import MAX_COUNT
from harness.admin.replay import Progress, Result, check_reason, discard, discard_many, replay, replay_many
from harness.core.errors import Refused
from harness.core.outcome import Dead
from harness.jobs.enqueue import Enqueues
from harness.store.audit import Action
from harness.store.bulk import BulkRequest
from harness.store.dead_letters import Destination, Filter
from harness.store.pauses import RATE, SEPARATOR, Pause, What, scoped_name

#: Called inside an action's transaction with its result.
Then = Callable[[Session, Any], None]


def _noop(session: Session, result: Any) -> None:
    pass


class Admin(PlatformAdmin):
    """Read and change a service's jobs on behalf of one identity.

    Every action checks its permission against the tenant of each row it touches, and commits together with its audit
    entry. `seen` is the dead letter's replay count when the caller decided, and `then` adds writes to the transaction.

    Raises:
        Forbidden: The identity lacks a permission.
        NotFound: The object does not exist or is hidden from the identity.
        Refused: The action is not possible in the current state. Nothing was changed.
        DatabaseUnavailable: PostgreSQL is unreachable or rejected the audit entry.
    """

    # -- dead letters --------------------------------------------------------------------------------------------------

    @requiring_audit()
    def replay(
        self,
        letter_id: int,
        reason: str | None = None,
        *,
        seen: int | None = None,
        to: Destination | None = None,
        then: Then = _noop,
    ) -> Result:
        """Run a dead job again with its original message. Redirecting it with `to` also requires `edit`."""
        self._authorize([letter_id], *_replay_permissions(to))
        return replay(*self._where(letter_id), reason, seen=seen, to=to, then=then)

    @requiring_audit()
    def discard(self, letter_id: int, reason: str, *, seen: int | None = None, then: Then = _noop) -> Result:
        """Close a dead letter permanently."""
        self._authorize([letter_id], Permission.discard)
        return discard(*self._where(letter_id), reason, seen=seen, then=then)

    @requiring_audit()
    def edit(
        self, letter_id: int, arguments: Mapping[str, Any], reason: str, *, seen: int | None = None, then: Then = _noop
    ) -> str:
        """Send a dead job as a new job with these arguments, and return its ID."""
        self._authorize([letter_id], Permission.view_payload, Permission.edit)
        return edit(self.harness, letter_id, arguments, self.identity.name, reason, seen=seen, then=then)

    def validate_edit(self, letter_id: int, arguments: Mapping[str, Any]) -> None:
        """Raise InvalidPayload if the handler would reject these arguments. Changes nothing."""
        with self.begin() as session:
            _, letter = self._find(session, letter_id, Permission.view_payload, Permission.edit)
        validate_edit(self.harness, letter, arguments)

    @requiring_audit()
    def replay_many(
        self,
        ids: Sequence[int],
        reason: str | None = None,
        *,
        progress: Progress | None = None,
        to: Destination | None = None,
    ) -> dict[str, int]:
        """Replay dead letters now, one transaction each, and count the results."""
        self._authorize(ids, *_replay_permissions(to))
        return replay_many(*self._where(ids), progress, reason, to=to)

    @requiring_audit()
    def discard_many(self, ids: Sequence[int], reason: str, *, progress: Progress | None = None) -> dict[str, int]:
        """Discard dead letters now, one transaction each, and count the results."""
        self._authorize(ids, Permission.discard)
        return discard_many(*self._where(ids), reason, progress)

    @requiring_audit()
    def start_bulk(
        self, wanted: BulkRequest, which: Filter, *, expect: int, limit: int | None = None, then: Then = _noop
    ) -> int:
        """Queue a bulk operation for the watch process and return its ID.

        Exactly `expect` pending dead letters must match, unless `limit` explicitly asks for the oldest few.
        """
        scope = self.narrowed(Permission(wanted.action), Permission.bulk)
        found = scope.select_pending(which, min(expect + 1, limit or expect + 1))
        seen = min(expect, limit or expect)
        actor = self.identity.name
        return bulk.confirm(self.database, self.store, self.service, actor, wanted, found, seen=seen, then=then)

    @requiring_audit()
    def stop_bulk(self, act_id: int, *, then: Then = _noop) -> None:
        """Stop a bulk operation. The dead letters that it has not reached stay open."""
        if not self.narrowed(Permission.bulk).bulk_operations(act_id):
            raise NotFound("No such bulk operation.")

        def record(session: Session) -> None:
            self._audit(session, Action.bulk_stopped, None, act=act_id)
            then(session, None)

        bulk.cancel_act(self.database, self.store, self.service, act_id, then=record)

    def _authorize(self, ids: Sequence[int], *permissions: Permission) -> None:
        self.require(Permission.view)
        if not self.narrowed(*permissions).sees_everything:
            with self.begin() as session:
                for letter_id in ids:
                    self._find(session, letter_id, *permissions)

    def _where(self, target: Any) -> tuple[Any, Any, str, Any, str, Any]:
        return self.database, self.store, self.service, target, self.identity.name, self.harness.events

    # -- causes --------------------------------------------------------------------------------------------------------

    def add_note(self, cause_id: int, note: str) -> None:
        """Add a note to a cause. Only identities that can read all of the author's tenants will see it."""
        CauseReader(self.narrowed(Permission.replay)).get(cause_id)
        with self.begin() as session:
            author, tenants = self.identity.name, self.tenants.names
            self.store.causes.add_note(session, self.service, cause_id, author, check_reason(note), tenants)

    @property
    def may_mute(self) -> bool:
        """A cause's alert covers every tenant, including those that fail later, so muting it requires them all."""
        return self.identity.tenants_for(Permission.view, Permission.replay).names is None

    def mute(self, cause_id: int, reason: str, seconds: float) -> None:
        """Suppress a cause's alerts for `seconds`. 0 ends the mute."""
        cause, reason = CauseReader(self).get(cause_id), check_reason(reason)
        if not self.may_mute:
            raise Forbidden(Permission.replay, "for all tenants")
        with self.begin() as session:
            if seconds:
                self.store.causes.mute(session, self.service, cause_id, self.identity.name, reason, seconds)
            else:
                self.store.causes.unmute(session, self.service, cause_id)
            self._audit(session, Action.muted, reason, cause_id=cause_id, task=cause.task, seconds=seconds)

    # -- waiting jobs --------------------------------------------------------------------------------------------------

    @requiring_audit()
    def run_now(
        self, job_ids: Sequence[str] | None, reason: str | None = None, *, task: str | None = None, then: Then = _noop
    ) -> list[str]:
        """Make waiting jobs due now, and return the IDs changed. `job_ids=None` means every job of `task`."""
        options = self._authorize_jobs(job_ids, task)
        return steer.run_now(self.harness, self.identity.name, job_ids=job_ids, reason=reason, then=then, **options)

    @requiring_audit()
    def postpone(
        self,
        job_ids: Sequence[str],
        until: datetime | float,
        reason: str | None = None,
        *,
        task: str | None = None,
        then: Then = _noop,
    ) -> list[str]:
        """Delay waiting jobs until a time, or by seconds from now, and return the IDs changed."""
        options = self._authorize_jobs(job_ids, task) | {"until": until, "reason": reason}
        if isinstance(until, datetime) and until.astimezone(UTC) < datetime.now(UTC):
            raise Refused(f"Cannot postpone to a time in the past, got {until:%Y-%m-%d %H:%M %Z}. Nothing was changed.")
        return steer.postpone(self.harness, job_ids, self.identity.name, then=then, **options)

    @requiring_audit()
    def cancel(self, job_id: str, reason: str, *, task: str | None = None, then: Then = _noop) -> list[Dead]:
        """Turn a waiting job into a `revoked` dead letter."""
        options = self._authorize_jobs([job_id], task) | {"then": lambda session: then(session, None)}
        return steer.cancel(self.harness, job_id, self.identity.name, reason, **options)

    def _authorize_jobs(self, job_ids: Sequence[str] | None, task: str | None) -> dict[str, Any]:
        """Check that each ID names one tenant's job, and return the options that confine the write to it."""
        scope = self.narrowed(Permission.view, Permission.steer)
        if job_ids is None and not scope.sees_all_levels:
            raise Forbidden(Permission.steer, "at every level")
        with scope.begin() as session:
            for job_id in job_ids or ():
                found = waiting(
                    session, self.store, self.service, tenants=scope.tenants, job_id=job_id, limit=None, messages=True
                )
                rows = [row for row in found if task in (None, row["task"])]
                if not scope.sees_everything and (not rows or len(scope._visible_jobs(session, rows)) < len(rows)):
                    raise NotFound("No such job.")
                if len({row["tenant"] for row in rows}) > 1:
                    tasks = ", ".join(sorted(repr(row["task"]) for row in rows))
                    raise Refused(f"Several tenants have a job {job_id!r}. Specify its task: {tasks}.")
        return {"task": task, "tenants": scope.tenants}

    # -- pauses and the schedule ---------------------------------------------------------------------------------------

    @requiring_audit()
    def pause(
        self,
        what: What,
        name: str,
        reason: str,
        *,
        until: datetime | float | None = None,
        rate: float | None = None,
        then: Then = _noop,
    ) -> Pause:
        """Pause a job, queue, tenant or ordering key. See `steer.pause`.

        Without `platform`, the pause of an ordering key applies only to the caller's tenants that are using it.
        """
        scope = self._authorize_pause(what, name)
        tenants = scope._get_key_tenants(name) if what is What.key and not scope.sees_everything else [None]
        pause = partial(
            steer.pause, self.harness, what, reason=reason, actor=self.identity.name, until=until, rate=rate
        )
        return _for_tenants(pause, name, tenants, then)

    @requiring_audit()
    def resume(
        self, what: What, name: str, reason: str | None = None, *, rate: float = RATE, then: Then = _noop
    ) -> Pause:
        """End a pause and release its jobs at `rate` per second."""
        scope = self._authorize_pause(what, name)
        tenants: list[str | None] = [None]
        if what is What.key:
            tenants = [each.tenant for each in scope.pauses() if (each.what, each.name) == (what, name)]
            if not tenants:
                raise steer.NothingToResume(f"{what} {name!r} is not paused.")
        resume = partial(steer.resume, self.harness, what, actor=self.identity.name, reason=reason, rate=rate)
        return _for_tenants(resume, name, tenants, then)

    def _authorize_pause(self, what: What, name: str) -> Admin:
        scope = self.narrowed(Permission.view, Permission.steer)
        if what in (What.job, What.queue):
            self.require(Permission.steer, Permission.platform)
        elif what is What.tenant and not scope.may(Permission.steer, name):
            raise NotFound("No such tenant.")
        elif what is What.key and SEPARATOR in name:
            raise Refused(f"An ordering key that contains {SEPARATOR!r} cannot be paused.")
        return scope

    def _get_key_tenants(self, key: str) -> list[str | None]:
        """Return the tenants of a key's waiting jobs. Raises NotFound unless all of those jobs are in this scope."""
        with self.begin() as session:
            rows = waiting(session, self.store, self.service, ordering_key=key, limit=MAX_COUNT, messages=True)
            own = [row for row in self._visible_jobs(session, rows) if self.may(Permission.steer, row["tenant"])]
            if not 0 < len(own) == len(rows) < MAX_COUNT:
                raise NotFound("No such ordering key.")
        return [*{row["tenant"] for row in own}]

    @requiring_audit()
    def run_scheduled(self, entry: str, reason: str | None = None, *, then: Then = _noop) -> str:
        """Run an entry of the beat schedule once, and return the job ID."""
        self.require(Permission.view, Permission.steer, Permission.platform)
        return steer.run_scheduled(cast(Enqueues, self.harness), entry, self.identity.name, reason, then=then)


def _for_tenants(action: Callable[..., Pause], name: str, tenants: Sequence[str | None], then: Then) -> Pause:
    """Pause or resume once per tenant. `then` runs in the last transaction."""
    for tenant in tenants[:-1]:
        action(scoped_name(name, tenant))
    return action(scoped_name(name, tenants[-1]), then=then)


def _replay_permissions(to: Destination | None) -> tuple[Permission, ...]:
    return (Permission.replay,) if to in (None, Destination()) else (Permission.replay, Permission.edit)

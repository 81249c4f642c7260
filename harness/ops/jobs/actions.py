"""Enqueue, reschedule, cancel and pause jobs on behalf of one identity."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from itertools import batched
from typing import Any

from harness.arguments.masks import refuse_masks
from harness.arguments.numbers import settle_numbers
from harness.canvas.builtins import BUILTIN_JOBS
from harness.core.errors import Refused
from harness.jobs.send.enqueue import enqueue
from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Identity, Permission
from harness.ops.access.scope import Collaborator, Scope, Then, noop
from harness.ops.errors import Forbidden, NotFound, requiring_audit
from harness.ops.jobs import steer
from harness.ops.jobs.cancel import cancel_job, cancel_unless_started, cancel_waiting
from harness.ops.jobs.cancel_batches import BATCH, cancel_batch
from harness.ops.jobs.rescheduling import Rescheduled, reschedule
from harness.ops.jobs.running import RunningJobs
from harness.ops.jobs.terminate import terminate_job, terminate_task
from harness.ops.jobs.timeline import waiting
from harness.ops.letters.reading import MAX_COUNT
from harness.ops.request import Selection
from harness.outcomes.outcome import Dead
from harness.outcomes.status import Cancellation
from harness.runtime import is_job
from harness.schema.tables import ALL_TENANTS
from harness.store.audit import Action
from harness.store.enqueue import Enqueued
from harness.store.inbox import outside_consumer
from harness.store.pauses import RATE, SEPARATOR, Pause, What, scoped_name
from harness.store.waiting import JobFilter

#: Maximum number of jobs that one request reschedules, and that it cancels.
MAX_RESCHEDULED = 10_000
MAX_CANCELLED = 1000


class JobSteering(Collaborator):
    """Act on jobs that have not finished."""

    def enqueue(
        self, task: str, args: Sequence[Any], kwargs: Mapping[str, Any], *, literal: Sequence[str] = (), **options: Any
    ) -> Enqueued:
        """Store a job in the inbox, with the options of `Harness.enqueue`.

        Raises Refused for an unknown job, or for a mask outside the `literal` places.
        """
        self.scope.require_everything(Permission.steer, Permission.edit)
        self.harness.app.loader.import_default_modules()
        job = self.harness.app.tasks.get(task)
        if job is None or not is_job(job):
            known = ", ".join(sorted(self.harness.jobs().keys() - BUILTIN_JOBS)) or "none"
            raise Refused(f"The app has no job {task!r}. Its jobs: {known}.")
        call = settle_numbers({"args": list(args), "kwargs": dict(kwargs)}, lambda it: job.spec.signature.check(**it))
        refuse_masks(call, literal)
        with self.scope.database.begin("cli") as session:
            enqueued: Enqueued = enqueue(self.harness, session, job.signature(call["args"], call["kwargs"]), **options)
        return enqueued

    @requiring_audit()
    def run_now(
        self, job_ids: Sequence[str] | None, reason: str | None = None, *, task: str | None = None, then: Then = noop
    ) -> Rescheduled:
        """Make waiting jobs due now. `job_ids=None` means every job of `task`."""
        which = JobFilter(job_ids=None if job_ids is None else tuple(job_ids), **self._authorize_jobs(job_ids, task))
        return reschedule(self.harness, which, None, self.actor, reason, then)

    @requiring_audit()
    def postpone(
        self,
        job_ids: Sequence[str],
        until: datetime | float,
        reason: str | None = None,
        *,
        task: str | None = None,
        then: Then = noop,
    ) -> Rescheduled:
        """Delay waiting jobs until a time, or until that many seconds from now."""
        which = JobFilter(job_ids=tuple(job_ids), **self._authorize_jobs(job_ids, task))
        _check_future(until)
        return reschedule(self.harness, which, until, self.actor, reason, then)

    @requiring_audit()
    def cancel(self, job_id: str, reason: str, *, task: str | None = None, then: Then = noop) -> list[Dead]:
        """Turn a waiting job into a `revoked` dead letter."""
        options = self._authorize_jobs([job_id], task)
        return cancel_waiting(
            self.harness, job_id, self.actor, reason, then=lambda session: then(session, None), **options
        )

    def select(self, which: JobFilter, limit: int) -> list[int]:
        """Return the row IDs of the first matching jobs that the identity may steer."""
        scope = self.scope.for_jobs(which).narrowed(Permission.steer)
        which = replace(which, tenants=scope.tenants)
        with scope.begin() as session:
            if scope.sees_all_levels:
                return self.store.waiting.find_ids(session, self.service, which, limit)

            def fetch(last: dict[str, Any] | None, size: int) -> list[dict[str, Any]]:
                after = last["cursor"] if last else None
                return self.store.waiting.find(session, self.service, which, limit=size, after=after)

            return [row["cursor"][1] for row in scope.scan(session, fetch, scope.visible_jobs, limit)]

    def find_changed(self, selection: Selection) -> set[int]:
        """Return the IDs of the selected rows whose jobs have used another attempt since they were shown."""
        rows = self._read_rows(JobFilter(row_ids=tuple(selection))) if selection else []
        return {row["cursor"][1] for row in rows if selection[row["cursor"][1]] not in (None, row["attempts"])}

    def check_unchanged(self, job_id: str, task: str | None, seen: int) -> None:
        """Raise Refused if a waiting job has used another attempt since it was shown with `seen` failed ones."""
        if any(row["attempts"] != seen for row in self._read_rows(JobFilter(job_ids=(job_id,), task=task))):
            raise Refused("It has run again since it was shown. Look at its latest attempt, and then repeat this.")

    def _read_rows(self, which: JobFilter) -> list[dict[str, Any]]:
        scope = self.scope.narrowed(Permission.view, Permission.steer)
        with scope.begin() as session:
            rows = self.store.waiting.find(session, self.service, replace(which, tenants=scope.tenants), limit=None)
            return scope.visible_jobs(session, rows)

    def select_confirmed(self, which: JobFilter, expect: int, limit: int) -> list[int]:
        """Like `select`, for a bulk action on `expect` jobs. Fewer may match, as waiting jobs keep starting.

        Raises:
            Refused: More than `expect` jobs match, and `expect` is not `limit`, the most that the action takes.
        """
        found = JobSteering(self.scope.narrowed(Permission.bulk)).select(which, min(expect + 1, limit))
        if len(found) > expect:
            raise Refused(f"More than the {expect} expected jobs match. Nothing was done.")
        return found

    @requiring_audit()
    def reschedule_rows(
        self, row_ids: Sequence[int], until: datetime | float | None, reason: str | None = None, *, then: Then = noop
    ) -> Rescheduled:
        """Postpone selected jobs, or make them due now if `until` is None."""
        _check_future(until)
        own = self.select(JobFilter(row_ids=tuple(row_ids)), len(row_ids))
        return reschedule(self.harness, JobFilter(row_ids=tuple(own)), until, self.actor, reason, then)

    @requiring_audit()
    def cancel_rows(self, row_ids: Sequence[int], reason: str, *, then: Then = noop) -> list[str]:
        """Cancel selected jobs in batches, and return their IDs. Those that have started are skipped."""
        reason = check_reason(reason)
        cancelled = []
        for batch in batched(self.select(JobFilter(row_ids=tuple(row_ids)), len(row_ids)), BATCH, strict=False):
            together = cancel_batch(self.harness, batch, self.actor, reason)
            job_ids = (together[each] if each in together else self._cancel_row(each, reason) for each in batch)
            cancelled += [job_id for job_id in job_ids if job_id is not None]
        with self.scope.begin() as session:
            then(session, cancelled)
        return cancelled

    def _cancel_row(self, row_id: int, reason: str) -> str | None:
        with self.scope.begin() as session:
            row = self.store.inbox.get(session, row_id)
        return None if row is None else cancel_unless_started(self.harness, row, self.actor, reason)

    @requiring_audit()
    def stop(self, job_id: str, reason: str, *, task: str | None = None, then: Then = noop) -> Cancellation:
        """Cancel a waiting or running job. `then` has its own transaction: repeating this is harmless."""
        scope, reason = self.scope.narrowed(Permission.view, Permission.steer), check_reason(reason)
        runs = RunningJobs(scope).find(job_id=job_id, task=task)
        if any(not run.is_job for run in runs):
            raise Refused(f"{runs[0].task} is a plain task, which can only be terminated. Nothing was done.")
        with scope.begin() as session:
            which = JobFilter(job_ids=(job_id,), task=task, tenants=scope.tenants)
            rows = self.store.waiting.find(session, self.service, which, limit=None)
        tasks = sorted({*(run.task for run in runs), *(row["task"] for row in rows)})
        answer: Cancellation | None
        if not runs:
            self._authorize_jobs([job_id], task)
        _reject_shared_id(job_id, tasks)
        is_outside = [row["consumer"].startswith(outside_consumer(self.service, "")) for row in rows]
        # Beside a job's own row, a message is only a copy.
        if any(is_outside) and (all(is_outside) or tasks[0] not in self.harness.jobs()):
            self.cancel(job_id, reason, task=task)
            answer = Cancellation.cancelled
        else:
            # The tables do not know a running job's tenant, but its worker's report has shown that it is in scope.
            tenants = replace(scope.tenants, unowned=True) if runs else scope.tenants
            answer = cancel_job(self.harness, job_id, self.actor, reason, task=next(iter(tasks), task), tenants=tenants)
        if answer is None:
            raise NotFound("No such job.")
        with scope.begin() as session:
            then(session, answer)
        return answer

    @requiring_audit()
    def terminate(self, job_id: str, reason: str, *, task: str | None = None, then: Then = noop) -> Cancellation:
        """Like `stop`, but end the process of a running job or plain task. Raises Refused if its pool cannot."""
        scope, reason = self.scope.narrowed(Permission.view, Permission.steer), check_reason(reason)
        runs = RunningJobs(scope).find(job_id=job_id, task=task)
        _reject_shared_id(job_id, sorted({run.task for run in runs}))
        answer: Cancellation | None
        if runs and not runs[0].is_job:
            # Celery revokes by ID alone.
            everyone = RunningJobs(Scope(self.harness, Identity.superuser(self.actor), scope.database))
            if len(everyone.find(job_id=job_id)) > len(RunningJobs(scope).find(job_id=job_id)):
                raise NotFound("No such running job.")
            answer = terminate_task(self.harness, job_id, self.actor, reason, runs)
        else:
            if not runs:
                self._authorize_jobs([job_id], task)
            answer = terminate_job(self.harness, job_id, self.actor, reason, runs, task, scope.tenants)
        if answer is None:
            raise NotFound("No such running job.")
        with scope.begin() as session:
            then(session, answer)
        return answer

    @requiring_audit()
    def resend(self, queue: str | None = None) -> list[str]:
        """Publish sent jobs again after the broker lost its messages, and return their IDs."""
        self.scope.require_everything(Permission.steer)
        entry: dict[str, Any] = {"service": self.service, "actor": self.actor, "reason": "resend"}
        with self.harness.database.begin(Action.run_now) as session:
            rows = self.store.inbox.expire_leases(session, self.service, queue)
            for row in rows:
                self.store.audit.write(session, action=Action.run_now, **entry, **row._mapping)
        return [row.job_id for row in rows]

    def _authorize_jobs(self, job_ids: Sequence[str] | None, task: str | None) -> dict[str, Any]:
        """Check that each ID names one tenant's job, and return the options that confine the write to it."""
        scope = self.scope.narrowed(Permission.view, Permission.steer)
        if job_ids is None and not scope.sees_all_levels:
            raise Forbidden(Permission.steer, "at every level")
        with scope.begin() as session:
            for job_id in job_ids or ():
                which = JobFilter(job_ids=(job_id,), task=task, tenants=scope.tenants)
                rows = self.store.waiting.find(session, self.service, which, limit=None)
                if not scope.sees_everything and (not rows or len(scope.visible_jobs(session, rows)) < len(rows)):
                    raise NotFound("No such job.")
                if len({row["tenant"] for row in rows}) > 1:
                    tasks = ", ".join(sorted(repr(row["task"]) for row in rows))
                    raise Refused(f"Several tenants have a job {job_id!r}. Specify its task: {tasks}.")
        return {"task": task, "tenants": scope.tenants}


def _reject_shared_id(job_id: str, tasks: Sequence[str]) -> None:
    if len(tasks) > 1:
        raise Refused(f"Several tasks have a job {job_id!r}. Specify one: {', '.join(map(repr, tasks))}.")


def _check_future(until: datetime | float | None) -> None:
    if isinstance(until, datetime) and until.astimezone(UTC) < datetime.now(UTC):
        raise Refused(f"Cannot postpone to a time in the past, got {until:%Y-%m-%d %H:%M %Z}. Nothing was changed.")


class Pausing(Collaborator):
    """Manage the pauses of jobs, queues, tenants and ordering keys."""

    def find(self) -> list[Pause]:
        """Return the active pauses that affect this identity, oldest first."""
        self.scope.require(Permission.view)
        found = steer.pauses(self.harness)
        if self.scope.tenants == ALL_TENANTS:
            return found
        return [
            each
            for each in found
            if each.what in (What.job, What.queue)
            or self.scope.may(Permission.view, each.name if each.what is What.tenant else each.tenant)
        ]

    def describe_paused_queues(self) -> str:
        """Name the queues that no worker consumes because they are paused, or return an empty string."""
        names = [pause.name for pause in self.find() if pause.what is What.queue]
        return f"No worker consumes a paused queue: {', '.join(names)}." if names else ""

    @requiring_audit()
    def pause(
        self,
        what: What,
        name: str,
        reason: str,
        *,
        until: datetime | float | None = None,
        rate: float | None = None,
        then: Then = noop,
    ) -> Pause:
        """Pause a job, queue, tenant or ordering key. See `steer.pause`.

        Without `platform`, the pause of an ordering key applies only to the caller's tenants that are using it.
        """
        scope = self._authorize_pause(what, name)
        tenants = Pausing(scope)._get_key_tenants(name) if what is What.key and not scope.sees_everything else [None]
        pause = partial(steer.pause, self.harness, what, reason=reason, actor=self.actor, until=until, rate=rate)
        return _for_tenants(pause, name, tenants, then)

    @requiring_audit()
    def resume(
        self, what: What, name: str, reason: str | None = None, *, rate: float = RATE, then: Then = noop
    ) -> Pause:
        """End a pause and release its jobs at `rate` per second."""
        scope = self._authorize_pause(what, name)
        tenants: list[str | None] = [None]
        if what is What.key:
            tenants = [each.tenant for each in Pausing(scope).find() if (each.what, each.name) == (what, name)]
            if not tenants:
                raise steer.NothingToResume(f"{what} {name!r} is not paused.")
        resume = partial(steer.resume, self.harness, what, actor=self.actor, reason=reason, rate=rate)
        return _for_tenants(resume, name, tenants, then)

    def _authorize_pause(self, what: What, name: str) -> Scope:
        scope = self.scope.narrowed(Permission.view, Permission.steer)
        if what in (What.job, What.queue):
            self.scope.require(Permission.steer, Permission.platform)
        elif what is What.tenant and not scope.may(Permission.steer, name):
            raise NotFound("No such tenant.")
        elif what is What.key and SEPARATOR in name:
            raise Refused(f"An ordering key that contains {SEPARATOR!r} cannot be paused.")
        return scope

    def _get_key_tenants(self, key: str) -> list[str | None]:
        """Return the tenants of a key's waiting jobs. Raises NotFound unless all of those jobs are in this scope."""
        with self.scope.begin() as session:
            rows = waiting(session, self.store, self.service, JobFilter(ordering_key=key), limit=MAX_COUNT)
            own = [
                row for row in self.scope.visible_jobs(session, rows) if self.scope.may(Permission.steer, row["tenant"])
            ]
            if not 0 < len(own) == len(rows) < MAX_COUNT:
                raise NotFound("No such ordering key.")
        return [*{row["tenant"] for row in own}]


def _for_tenants(action: Callable[..., Pause], name: str, tenants: Sequence[str | None], then: Then) -> Pause:
    """Pause or resume once per tenant. `then` runs in the last transaction."""
    for tenant in tenants[:-1]:
        action(scoped_name(name, tenant))
    return action(scoped_name(name, tenants[-1]), then=then)

"""Merge the waiting jobs of a key and queue into the newest, which inherits their urgency and their failures."""

from dataclasses import dataclass
from typing import NamedTuple

from sqlalchemy.orm import Session

from harness.arguments.message import MessageChanges
from harness.db.dbapi.direct import DirectSql
from harness.delivery.retry_decision import get_backoff_left, move_failures
from harness.failures.failure import Kind
from harness.features.unique.queries import Line, UniqueJobs, WaitingJob
from harness.store.store import Store


class Group(NamedTuple):
    """The waiting jobs of a line after a merge.

    Attributes:
        survivor: The newest job, with what it has inherited.
        merged: The IDs of the jobs that were merged into it.
        is_complete: No waiting job was left out because another transaction held its fence.
        hold: Seconds left of a `RetryLater` that one of the jobs has raised.
    """

    survivor: WaitingJob
    merged: list[str]
    is_complete: bool
    hold: float = 0.0


@dataclass(frozen=True)
class Merger:
    """Merges jobs in a transaction that has their key's advisory lock. `actor` closes the dead letters of replays."""

    session: Session
    store: Store
    actor: str
    highest_first: bool

    def merge(self, line: Line, screened: str | None = None) -> Group | None:
        """Merge a line's waiting jobs, or return None if it has none. The caller schedules the job `screened`."""
        session = self.session
        store = self.store
        jobs, is_complete = store.get(UniqueJobs).lock_waiting(session, line)
        if len(jobs) < 2:
            return Group(jobs[0], [], is_complete) if jobs else None
        *older, newest = jobs
        group = Group(self._combine(jobs), [job.job_id for job in older], is_complete, max(map(_get_hold, jobs)))
        survivor = group.survivor
        store.get(UniqueJobs).merge(session, survivor, group.merged)
        for job in older:
            if job.letter_id is not None:
                store.dead_letters.resolve(session, job.key, self.actor)
        if survivor.priority != newest.priority:
            store.inbox.change_message(session, survivor.key, MessageChanges(priority=survivor.priority))
        is_outdated = newest.is_published and (survivor.priority, survivor.lost) != (newest.priority, newest.lost)
        if survivor.job_id != screened and (group.hold or is_outdated):
            self.reschedule(line, group)
        return group

    def reschedule(self, line: Line, group: Group) -> None:
        """Have the survivor published again once its hold has ended. A message that is on its way becomes stale."""
        job = group.survivor
        store = self.store
        sql = DirectSql.of(self.session)
        store.inbox.defer(self.session, job.row_id, delay=group.hold, attempts=job.attempts, failures=job.failures)
        if not group.hold:
            store.waiters.park(sql, job.key, line.name, 0.0, job.lost)
        store.waiters.notify(sql, line.service)

    def _combine(self, jobs: list[WaitingJob]) -> WaitingJob:
        failed = max(jobs, key=lambda job: (_get_hold(job), job.attempts, bool(job.failures), job.age))
        due_after = None if failed.due_in is None else failed.age + failed.due_in
        age = max(job.age for job in jobs)
        return jobs[-1]._replace(
            priority=(max if self.highest_first else min)(job.priority for job in jobs),
            attempts=max(job.attempts for job in jobs),
            failures=move_failures(failed.failures, age - failed.age, due_after),
            age=age,
            lost=max(0, *(job.lost for job in jobs)),
            is_overdue=any(job.is_overdue for job in jobs),
            is_late=any(job.is_late for job in jobs),
            since_first=max(job.since_first for job in jobs),
            has_merged=True,
        )


def _get_hold(job: WaitingJob) -> float:
    """Return the seconds left of the delay that the job's handler has asked for."""
    if not job.failures or job.failures[-1]["kind"] != Kind.retry_later:
        return 0.0
    return job.due_in or get_backoff_left(job.failures, job.age)

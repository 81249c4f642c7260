"""Pause, throttle and resume jobs, reschedule waiting ones, and run entries of the beat schedule.

Each action commits together with its audit entry, and `then` adds writes to that transaction. A job that the relay has
already published is left unchanged. These functions do not authorise: operator requests go through `Admin`.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from celery.schedules import crontab
from sqlalchemy.orm import Session

from harness.core.errors import Refused, TablesUnusable
from harness.core.ids import uuid7
from harness.core.lists import read_strings
from harness.core.task_names import ALERT, SEAL
from harness.jobs.send.enqueue import enqueue
from harness.maintenance.replay import check_reason
from harness.ops.alerts.missed import WatchedEntries, get_entry_queue, holds_entry
from harness.ops.jobs.cancel import cancel_waiting
from harness.ops.jobs.rescheduling import reschedule
from harness.ops.jobs.schedule import describe, read_declared, read_stored
from harness.outcomes.totals import BEAT_ENTRY, RUN_NOW
from harness.runtime import Runtime, is_job
from harness.schema.capabilities import GRANT_ADVICE
from harness.schema.tables import ALL_TENANTS, Tenants
from harness.store.audit import Action
from harness.store.monitoring.activity import Activity
from harness.store.monitoring.heartbeats import BEAT, WATCH
from harness.store.pauses import RATE, Pause, What, scoped_name
from harness.store.waiting import JobFilter
from harness.worker.reporting.queues import get_queue_names

#: Maximum number of active pauses. Every worker keeps them in memory.
MAX_PAUSES = 200
#: Maximum length of the name of a paused task, queue, tenant or key.
MAX_NAME_LENGTH = 500
#: Seconds after its end within which a periodic task's success is stored.
_SAVED_WITHIN = 30.0
#: The outcome of an overdue entry whose later runs, if it had any, are unknown.
LAST_SUCCESS = "last known success"
#: Called inside an action's transaction with its result.
Then = Callable[[Session, Any], None]


class NothingToResume(Refused):
    """There is no such pause."""


def pause(
    harness: Runtime,
    what: What,
    name: str,
    *,
    reason: str,
    actor: str,
    until: datetime | float | None = None,
    rate: float | None = None,
    then: Then = lambda session, created: None,
) -> Pause:
    """Pause a job, queue, tenant or ordering key, or update its pause. Workers apply it within 5 seconds.

    Args:
        harness: The app's harness.
        what: `What.job`, `What.queue`, `What.tenant` or `What.key`. Import `What` from this module.
        name: The name of the task, queue, tenant or key.
        reason: The explanation, for the audit log.
        actor: The operator's name, for the audit log.
        until: A time, or seconds from now. None pauses until `resume`.
        rate: Throttle a job to this many per second instead of stopping it.
        then: Called with the session and the result, inside the transaction.

    Returns:
        The active pause.

    Raises:
        Refused: The reason is empty, the job is unknown, or `until` is in the past.
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    reason = check_reason(reason)
    if rate is not None and (what is not What.job or not 0 < rate < 1e6):
        raise Refused("rate applies only to jobs, and must be between 0 and 1,000,000 per second.")
    if not name or len(name) > MAX_NAME_LENGTH:
        raise Refused(f"The name must have 1 to {MAX_NAME_LENGTH} characters.")
    with harness.database.begin("pause") as session:
        _require_table(harness, session)
        service = harness.settings.service
        # The outbox also holds messages for other services' tasks.
        is_foreign = what is What.job and name not in harness.app.tasks
        if is_foreign and not harness.store.waiting.find_ids(session, service, JobFilter(task=name), 1):
            raise Refused(f"The app has no job {name!r}. To list them: celery -A yourapp inspect registered")
        known = harness.store.pauses.in_force(session, service)
        others = [each for each in known if (each.what, scoped_name(each.name, each.tenant)) != (what, name)]
        if len(others) >= MAX_PAUSES:
            raise Refused(f"At most {MAX_PAUSES} pauses can be active. Pause the job or the queue instead.")
        created = harness.store.pauses.put(
            session, service, what, name, reason=reason, actor=actor, until=until, rate=rate
        )
        if created.until is not None and created.until <= created.since:
            raise Refused(
                f"A pause must end in the future, got {created.until:%Y-%m-%d %H:%M %Z}. Nothing was changed."
            )
        facts = {"until": created.until and created.until.isoformat(), "rate": rate}
        _audit_pause(harness, session, Action.paused, created, actor, reason, facts)
        then(session, created)
    return created


def resume(
    harness: Runtime,
    what: What,
    name: str,
    *,
    actor: str,
    reason: str | None = None,
    rate: float = RATE,
    then: Then = lambda session, ended: None,
) -> Pause:
    """End a pause.

    Args:
        harness, what, name, actor, reason, then: As for `pause`.
        rate: Held jobs to release per second.

    Returns:
        The pause that ended.

    Raises:
        NothingToResume: There is no such pause.
        Refused: `rate` is out of range.
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    if not 0 < rate < 1e6:
        raise Refused("rate must be between 0 and 1,000,000 per second.")
    with harness.database.begin("resume") as session:
        _require_table(harness, session)
        ended = harness.store.pauses.end(session, harness.settings.service, what, name, rate=rate)
        if ended is None:
            raise NothingToResume(f"{what} {name!r} is not paused.")
        _audit_pause(harness, session, Action.resumed, ended, actor, reason, {"rate": rate})
        then(session, ended)
    return ended


def pauses(harness: Runtime) -> list[Pause]:
    """Return the active pauses, oldest first."""
    with harness.database.begin("pauses") as session:
        return harness.store.pauses.in_force(session, harness.settings.service)


def get_pause_warning(harness: Runtime, what: What, name: str) -> str | None:
    """Return a warning if a pause names a queue that the app neither declares nor routes to."""
    if what is not What.queue or name in (known := get_queue_names(harness)):
        return None
    return f"The app has no queue {name!r}, so this pause may have no effect. Known queues: {', '.join(known)}."


def _require_table(harness: Runtime, session: Session) -> None:
    if not harness.store.pauses.exists(session):
        raise TablesUnusable(f"This database role may not use `pauses`. {GRANT_ADVICE}")


def _audit_pause(
    harness: Runtime,
    session: Session,
    action: Action,
    pause: Pause,
    actor: str,
    reason: str | None,
    facts: Mapping[str, Any],
) -> None:
    harness.store.audit.write(
        session,
        service=harness.settings.service,
        actor=actor,
        action=action,
        tenant=pause.name if pause.what is What.tenant else pause.tenant,
        reason=reason,
        details={str(pause.what): pause.name} | {name: value for name, value in facts.items() if value is not None},
    )


# -- waiting jobs ------------------------------------------------------------------------------------------------------


def run_now(
    harness: Runtime,
    actor: str,
    *,
    job_ids: Sequence[str] | None = None,
    task: str | None = None,
    tenants: Tenants = ALL_TENANTS,
    reason: str | None = None,
    then: Then = lambda session, job_ids: None,
) -> list[str]:
    """Make waiting jobs due now.

    Args:
        harness, actor, reason, then: As for `pause`.
        job_ids: Selects only jobs with these IDs.
        task: Selects only jobs of this task.
        tenants: Selects only jobs of these tenants.

    Returns:
        The IDs of the jobs that were waiting.

    Raises:
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    which = JobFilter(job_ids=None if job_ids is None else read_strings(job_ids), task=task, tenants=tenants)
    return _reschedule(harness, which, None, actor, reason, then)


def postpone(
    harness: Runtime,
    job_ids: Sequence[str],
    actor: str,
    *,
    until: datetime | float,
    task: str | None = None,
    tenants: Tenants = ALL_TENANTS,
    reason: str | None = None,
    then: Then = lambda session, job_ids: None,
) -> list[str]:
    """Delay waiting jobs without using an attempt.

    Args:
        harness, job_ids, actor, task, tenants, reason, then: As for `run_now`.
        until: A time, or seconds from now.

    Returns:
        The IDs of the jobs changed. Published and running jobs are skipped, and so are those that are due later.

    Raises:
        DatabaseUnavailable: PostgreSQL is unreachable.
    """
    return _reschedule(
        harness, JobFilter(job_ids=read_strings(job_ids), task=task, tenants=tenants), until, actor, reason, then
    )


def _reschedule(
    harness: Runtime, which: JobFilter, until: datetime | float | None, actor: str, reason: str | None, then: Then
) -> list[str]:
    result = reschedule(harness, which, until, actor, reason, lambda session, done: then(session, done.due))
    if result.warning:
        logging.getLogger("harness").warning("%s: %s", "run_now" if until is None else "postpone", result.warning)
    return result.due


#: The documented name of `cancel_waiting`.
cancel = cancel_waiting


# -- beat's schedule ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Scheduled:
    """An entry of the beat schedule.

    Attributes:
        last: Its last known run.
        next: When it is due after that, which may be in the past. None if it is unknown or the entry is disabled.
        when: The schedule in words.
        overdue_since: The due time of its first missed run, if it has not succeeded since.
        outcome: How its last run ended, if that is known. It is `received` until then, and for an untracked task.
            It is `last known success` if the entry is overdue and nothing is known of later runs.
        job_id: The ID of that run.
        is_paused: Whether a pause of its task, queue or tenant holds its runs. It is not overdue then.
    """

    name: str
    task: str
    schedule: str
    last: datetime | None
    next: datetime | None
    when: str = ""
    overdue_since: datetime | None = None
    outcome: str | None = None
    job_id: str | None = None
    is_paused: bool = False


def schedule(harness: Runtime, *, stored: bool = True) -> list[Scheduled]:
    """Return the beat schedule by name, with the harness's own entries last.

    `stored` includes the entries of django-celery-beat or RedBeat.
    """
    entries = read_declared(harness.app)
    declared = harness.app.conf.beat_schedule or {}
    try:
        entries |= read_stored(harness.app) if stored else {}
    except Exception as error:  # exception types vary by scheduler
        logging.getLogger("harness").warning("Cannot read the scheduler's own entries: %s", type(error).__name__)
    service = harness.settings.service
    store = harness.store
    now = datetime.now(UTC)
    found = []
    with harness.database.begin("schedule") as session:
        beats = store.heartbeats.seen(session, service)
        sent = {beat.name: now - timedelta(seconds=beat.age) for beat in beats if beat.role == BEAT}
        watched = store.get(WatchedEntries).read(session, service)
        watch = next((now - timedelta(seconds=beat.age) for beat in beats if beat.role == WATCH), None)
        stops = [each for each in store.pauses.in_force(session, service) if each.rate is None]
        activity = Activity(store.schema)
        reported = activity.read_periodic_runs(session, service) if activity.exists(session) else {}
        for name, entry in sorted(entries.items(), key=lambda item: (item[1].task.startswith("harness."), item[0])):
            row = watched.get(name)
            last = (row and row.succeeded_at) or sent.get(entry.task)
            if name in declared and is_job(task := harness.app.tasks.get(entry.task)):
                due = entry.list_recent_ids(now)
                last = max(map(due.__getitem__, store.fence.known(session, task.spec.consumer, [*due])), default=last)
            run = reported.get(name, {})
            if watch and entry.task in (ALERT, SEAL) and not run:  # a watch process does their work all the time
                last = watch
            sent_at = datetime.fromtimestamp(run["sent"], UTC) if run.get("sent") else last
            is_known = entry.is_active and (sent_at is not None or isinstance(entry.when, crontab))
            following = entry.get_next_due(sent_at or now) if is_known else None
            outcome = "completed" if row and last and last == row.succeeded_at else None
            job_id = None
            if run and (last is None or run["at"] >= last.timestamp() - _SAVED_WITHIN):
                last, outcome, job_id = datetime.fromtimestamp(run["at"], UTC), run["outcome"], run["job_id"]
            raw = str(declared[name]["schedule"] if name in declared else entry.when)
            when = describe(entry.when) + ("" if entry.is_active else ", disabled")
            is_paused = any(holds_entry(each, entry, get_entry_queue(harness, entry)) for each in stops)
            overdue_since = row.missed_at if row and row.is_overdue and not is_paused else None
            if overdue_since and outcome == "completed":  # a later failure may have been pruned with its report
                outcome = LAST_SUCCESS
            found.append(
                Scheduled(name, entry.task, raw, last, following, when, overdue_since, outcome, job_id, is_paused)
            )
    return found


def run_scheduled(
    harness: Runtime,
    entry: str,
    actor: str,
    reason: str | None = None,
    *,
    then: Then = lambda session, job_id: None,
) -> str:
    """Run an entry of the beat schedule once, now.

    A job is enqueued in the transaction of its audit entry. A plain task is published afterwards, and `then` gets its
    own transaction.

    Returns:
        The job ID.

    Raises:
        Refused: There is no such entry.
    """
    found = (harness.app.conf.beat_schedule or {}).get(entry)
    if found is None:
        raise Refused(f"Beat's schedule has no entry {entry!r}.")
    task = harness.app.tasks.get(found["task"])
    signature = harness.app.signature(found["task"], args=found.get("args") or (), kwargs=found.get("kwargs") or {})
    options = {name: value for name, value in (found.get("options") or {}).items() if name != "task_id"}
    options["headers"] = {**(options.get("headers") or {}), BEAT_ENTRY: entry, RUN_NOW: True}
    job_id = uuid7()
    is_enqueued = is_job(task)
    with harness.database.begin("run_scheduled") as session:
        if is_enqueued:
            enqueue(harness, session, signature.set(**options), job_id=job_id)
            then(session, job_id)
        harness.store.audit.write(
            session,
            service=harness.settings.service,
            actor=actor,
            action=Action.run_now,
            reason=reason,
            details={"schedule": entry, "task": found["task"], "job": job_id},
        )
    if not is_enqueued:
        signature.apply_async(task_id=job_id, **options)
        with harness.database.begin("run_scheduled") as session:
            then(session, job_id)
    return job_id

"""Give scheduled jobs deterministic IDs, so that each firing runs once however many beat processes send it.

An ID is the entry's name plus a time that all beats agree on. For a crontab or solar schedule, that is the most recent
due time. Each beat counts an interval from its own last run, so time is divided into windows of that length and the
start of the window is used. If a scheduler sends several variants of an entry, such as one per tenant, each ID gets a
suffix derived from the variant.
"""

import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from typing import Any

from celery import Celery
from celery.beat import BeatLazyFunc, Scheduler
from celery.schedules import crontab, schedule, solar
from celery.utils.time import maybe_make_aware

from harness.arguments.digest import FIRING
from harness.arguments.message import digest
from harness.core.job_ids import normalize_id
from harness.outcomes.totals import BEAT_ENTRY
from harness.runtime import is_job

log = logging.getLogger("harness")

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY = timedelta(days=1)
_HOUR = timedelta(hours=1)
_MINUTE = timedelta(minutes=1)
_SECOND = timedelta(seconds=1)
#: Prefixes of the headers that schedulers and tracers add. They do not distinguish one job from another.
_BOOKKEEPING = (
    *(FIRING, "celery_beat_task", BEAT_ENTRY, "redbeat"),
    *("sentry", "baggage", "traceparent", "tracestate", "x-datadog", "x-b3", "newrelic", "elastic-apm"),
)


@dataclass
class _Firing:
    """One scheduled run of an entry. `id` is None until it is first sent."""

    at: datetime
    id: str | None = None
    sent: Counter[str] = field(default_factory=Counter)


def install_ids(app: Celery, scheduler: Any) -> None:
    """Make `scheduler`, of any class, name the entry in each message and give the app's jobs deterministic IDs.

    Add any other step to this one wrapper. A wrapper that is installed before it binds the method of the scheduler's
    former class, which bypasses `VariantSender`.
    """
    firings: dict[str, _Firing] = {}
    is_custom = type(scheduler).__module__ != Scheduler.__module__
    # Captured now, because schedulers modify these dictionaries in place.
    declared = {
        name: _describe(entry.get("args"), entry.get("kwargs"), entry.get("options") or {})
        for name, entry in app.conf.beat_schedule.items()
    }

    class VariantSender(Scheduler):
        """Follows the scheduler's own classes in the MRO, so that it sees each message they send."""

        def apply_async(self, entry: Any, *args: Any, **options: Any) -> Any:
            firing = firings.get(entry.name)
            task_id = normalize_id(entry.options.get("task_id")) or ""
            if firing is None or firing.id is None or not task_id.startswith(firing.id):
                return super().apply_async(entry, *args, **options)
            variant = firing.id + _build_suffix(entry, declared.get(entry.name))
            # A custom scheduler's identical sends are numbered: a task class or signal may add the tenant later.
            task_id = f"{variant}/{firing.sent[variant] + 1}" if is_custom and firing.sent[variant] else variant
            result = super().apply_async(_with_id(entry, task_id), *args, **options)
            firing.sent[variant] += 1
            return result

    if isinstance(scheduler, Scheduler):
        cls = type(scheduler)
        bases = (VariantSender,) if cls is Scheduler else (cls, VariantSender)
        scheduler.__class__ = type(cls.__name__, bases, {"__module__": cls.__module__})
    reserve = scheduler.reserve
    apply_async = scheduler.apply_async

    def reserve_firing(entry: Any) -> Any:
        following = reserve(entry)
        firings[entry.name] = _Firing(following.last_run_at)
        return following

    def apply_with_ids(entry: Any, producer: Any = None, advance: bool = True, **options: Any) -> Any:
        if advance:
            reserve_firing(entry)
        entry = _with_entry_name(entry)
        firing = firings.get(entry.name)
        has_id = bool(normalize_id(entry.options.get("task_id")))
        if firing and is_job(app.tasks.get(entry.task)) and not has_id:
            firing.id = firing.id or _build_id(entry, firing.at)
            if firing.id is not None:
                entry = _with_id(entry, firing.id + _build_suffix(entry, declared.get(entry.name)))
        return apply_async(entry, producer=producer, advance=False, **options)

    scheduler.reserve = reserve_firing
    scheduler.apply_async = apply_with_ids


def _with_entry_name(entry: Any) -> Any:
    """Name the entry in its message, so that the worker can record the entry's success."""
    named = _copy(entry)
    named.options = entry.options | {"headers": {**(entry.options.get("headers") or {}), BEAT_ENTRY: entry.name}}
    return named


def _build_id(entry: Any, now: datetime) -> str | None:
    try:
        return f"{entry.name}@{due_time(entry.schedule, entry.last_run_at, now).astimezone(UTC).isoformat()}"
    except Exception as error:
        log.warning("Cannot determine when %s was due (%r), so a second beat would run it again.", entry.name, error)
        return None


def _describe(args: Any, kwargs: Any, options: Mapping[str, Any]) -> dict[str, str]:
    """Return a digest of each part of an entry that a scheduler may vary."""
    headers = {**(options.get("headers") or {}), "tenant option": options.get("tenant")}
    parts = {f"header {name}": value for name, value in headers.items() if not str(name).startswith(_BOOKKEEPING)}
    parts |= {f"argument {name}": value for name, value in (*enumerate(args or ()), *(kwargs or {}).items())}
    parts["queue"] = getattr(options.get("queue"), "name", options.get("queue"))
    return {
        name: "lazy" if isinstance(value, BeatLazyFunc) else digest([value], {}).hex()
        for name, value in parts.items()
        if value is not None
    }


def _build_suffix(entry: Any, declared: Mapping[str, str] | None) -> str:
    """Identify how `entry` differs from its declaration in `beat_schedule`, or by its headers if it has none."""
    parts = _describe(entry.args, entry.kwargs, entry.options)
    if declared is None:
        varied = {name: value for name, value in parts.items() if name.startswith("header ")}
    else:
        varied = {name: value for name, value in parts.items() if declared.get(name) not in (value, "lazy")}
    return f"/{digest((), varied).hex()[:16]}" if varied else ""


def _with_id(entry: Any, task_id: str) -> Any:
    named = _copy(entry)
    headers = dict(entry.options.get("headers") or {})
    if any(isinstance(value, BeatLazyFunc) for value in (*(entry.args or ()), *(entry.kwargs or {}).values())):
        headers[FIRING] = True  # each beat computes its own arguments, so a difference is not a conflict
    named.options = entry.options | {"task_id": task_id, "headers": headers}
    return named


def due_time(when: Any, last_run: datetime, now: datetime) -> datetime:
    """Return the time that identifies the firing at `now`. `last_run` is this beat's previous firing."""
    last_run, now = maybe_make_aware(last_run).astimezone(UTC), maybe_make_aware(now).astimezone(UTC)
    if isinstance(when, schedule) and when.run_every > timedelta(0):
        due = _window_start(when, now)
    else:
        due = _last_due(when, last_run, now)
    if isinstance(when, solar):
        # Each computation of the same sunrise differs by a tenth of a second.
        return _EPOCH + (due - _EPOCH + _HOUR / 2) // _HOUR * _HOUR
    # A custom schedule may fire although nothing became due. The last run then identifies the firing.
    # For a crontab this is spurious: Celery may fire continuously in the hour repeated when daylight saving ends.
    return due if isinstance(when, crontab) else max(due, last_run)


def _window_start(when: schedule, now: datetime) -> datetime:
    """Return the start of the interval-sized window that contains `now`."""
    length: timedelta = when.run_every
    offset = timedelta(0)
    if when.relative:
        # Celery rounds due times down to a whole day, hour, minute or second of local time: 90 s means every minute.
        local = now.astimezone(when.tz)
        if length >= _DAY:
            day = local.toordinal()
            first = date.fromordinal(day - day % length.days)
            return datetime.combine(first, time(), local.tzinfo)
        unit = next((unit for unit in (_HOUR, _MINUTE, _SECOND) if unit <= length), length)
        length -= length % unit
        offset = (local.utcoffset() or offset) % unit
    return _EPOCH + (now + offset - _EPOCH) // length * length - offset


def _last_due(when: Any, last_run: datetime, now: datetime) -> datetime:
    """Return the schedule's most recent due time, up to and including `now`."""
    frozen = _copy(when)
    frozen.nowfun = lambda: now

    def next_due(after: datetime) -> datetime:
        due: datetime = now + frozen.remaining_estimate(after)
        return due

    # Search backwards: the due time is usually recent, and never earlier than the last run.
    back = _MINUTE
    while last_run < now - back and next_due(now - back) > now:
        back *= 2
    due = next_due(max(last_run, now - back))
    while due < (following := next_due(due)) <= now:
        due = following
    return due


def _copy(original: Any) -> Any:
    """Make a shallow copy. `copy.copy` uses `__reduce__`, which drops attributes that are not persisted."""
    clone = object.__new__(type(original))
    vars(clone).update(vars(original))
    return clone

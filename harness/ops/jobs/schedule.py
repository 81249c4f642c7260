"""Read the entries of the beat schedule, wherever the scheduler keeps them, and work out when they are due."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta
from importlib import import_module
from typing import Any

from celery import Celery
from celery.schedules import crontab, maybe_schedule, schedule, solar

from harness.core.durations import format_duration
from harness.jobs.beat import due_time

#: Number of past due times checked to find an entry's last run.
LOOKBACK = 20
_DAYS = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
#: The packages whose schedules are predictable. An application's own subclass may skip any run.
_PREDICTABLE = ("celery.", "django_celery_beat.tzcrontab", "redbeat.")


@dataclass(frozen=True, slots=True)
class BeatEntry:
    """A periodic task. One that is not `is_active` is disabled, has expired or has yet to start."""

    name: str
    task: str
    when: Any
    options: Mapping[str, Any] = field(default_factory=dict)
    is_active: bool = True

    def get_next_due(self, after: datetime) -> datetime | None:
        """Return the first due time after `after`, or None if there is none or it cannot be predicted."""
        if not type(self.when).__module__.startswith(_PREDICTABLE):
            return None
        if isinstance(self.when, crontab):
            # Celery's versions disagree about a `nowfun` in another time zone.
            is_ambiguous = self.when.nowfun and self.when.now().utcoffset() != datetime.now(self.when.tz).utcoffset()
            return None if is_ambiguous else _find_next_match(self.when, after)
        if isinstance(self.when, schedule):
            return after + timedelta(seconds=self.when.seconds)
        with suppress(Exception):  # such as a rule that has ended
            left: timedelta = self.when.remaining_estimate(after)
            return datetime.now(UTC) + left
        return None

    def list_recent_ids(self, now: datetime) -> dict[str, datetime]:
        """Return the due time of each of a job's latest runs by job ID, as far as they can be computed."""
        found: dict[str, datetime] = {}
        with suppress(Exception):  # a custom schedule class
            for _ in range(LOOKBACK):
                now = due_time(self.when, now - timedelta(days=366), now).astimezone(UTC)
                found[f"{self.name}@{now.isoformat()}"] = now
                now -= timedelta(microseconds=1)
        return found


def read_declared(app: Celery) -> dict[str, BeatEntry]:
    """Return the entries of `beat_schedule` by name."""
    return {
        name: BeatEntry(name, entry["task"], maybe_schedule(entry["schedule"], app=app), entry.get("options") or {})
        for name, entry in (app.conf.beat_schedule or {}).items()
    }


def read_stored(app: Celery) -> dict[str, BeatEntry]:
    """Return the entries that django-celery-beat or RedBeat keeps. They override the declared ones."""
    if "redbeat" in str(app.conf.beat_scheduler).lower() or app.conf.get("redbeat_redis_url"):
        return {entry.name: entry for entry in _read_redbeat(app)}
    if "django_celery_beat.models" in sys.modules:  # Django imports it if the app is installed
        return {entry.name: entry for entry in _read_django()}
    return {}


def _read_redbeat(app: Celery) -> Iterator[BeatEntry]:
    redbeat = import_module("redbeat.schedulers")
    for key in redbeat.get_redis(app).zrange(redbeat.ensure_conf(app).schedule_key, 0, -1):
        with suppress(KeyError, ValueError):  # deleted meanwhile, or unreadable
            entry = redbeat.RedBeatSchedulerEntry.from_key(key, app=app)
            yield BeatEntry(entry.name, entry.task, entry.schedule, entry.options, entry.enabled)


def _read_django() -> Iterator[BeatEntry]:
    from django.db import connections
    from django.utils import timezone

    tasks = sys.modules["django_celery_beat.models"].PeriodicTask.objects.filter(one_off=False)
    try:
        rows = [*tasks.select_related("interval", "crontab", "solar")]
        now = timezone.now()
    finally:
        if not connections[tasks.db].in_atomic_block:
            connections[tasks.db].close()  # outside a request, nothing else replaces a broken connection
    for row in rows:
        is_current = (row.start_time or now) <= now <= (row.expires or now)
        with suppress(ValueError, AttributeError):  # its schedule is invalid or missing, so beat ignores it too
            yield BeatEntry(row.name, row.task, row.schedule, {"queue": row.queue}, row.enabled and is_current)


def _find_next_match(when: crontab, after: datetime) -> datetime | None:
    """Search by the wall clock. A time that daylight saving skips is never due, and one that it repeats only once."""
    start = after.astimezone(when.tz).replace(tzinfo=None)
    times = [time(hour, minute) for hour in sorted(when.hour) for minute in sorted(when.minute)]
    for day in (start.date() + timedelta(days=days) for days in range(8 * 366)):
        if (
            day.month in when.month_of_year
            and day.day in when.day_of_month
            and day.isoweekday() % 7 in when.day_of_week
        ):
            for wall in filter(start.__lt__, (datetime.combine(day, at) for at in times)):
                due = wall.replace(tzinfo=when.tz, fold=1).astimezone(UTC)
                if due.astimezone(when.tz).replace(tzinfo=None) == wall:
                    return due
    return None


def describe(when: Any) -> str:
    """Describe a schedule in words, such as "every day at 03:15 Europe/Berlin"."""
    if isinstance(when, schedule):
        return f"every {format_duration(when.seconds) if when.seconds >= 1 else f'{when.seconds:g} s'}"
    if isinstance(when, solar):
        return f"at {when.event.replace('_', ' ')} at latitude {when.lat:g}, longitude {when.lon:g}"
    if not isinstance(when, crontab):
        return " ".join(str(when).split()).strip("<>").partition(" object at 0x")[0]
    minutes = sorted(when.minute)
    hours = sorted(when.hour)
    weekdays = sorted(when.day_of_week)
    if (len(when.day_of_month), len(when.month_of_year)) == (31, 12):
        if len(hours) * len(minutes) <= 3:
            days = "day" if len(weekdays) == 7 else ", ".join(_DAYS[day] for day in weekdays)
            return f"every {days} at {', '.join(f'{h:02}:{m:02}' for h in hours for m in minutes)} {when.tz}"
        if (len(hours), len(weekdays)) == (24, 7) and len(minutes) == 1:
            return f"every hour at minute {minutes[0]}"
        if (len(hours), len(weekdays)) == (24, 7) and minutes == [*range(0, 60, step := 60 // len(minutes))]:
            return f"every {step} min"
    fields = (
        getattr(when, f"_orig_{name}") for name in ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")
    )
    return f"crontab {' '.join(str(each).replace(' ', '') for each in fields)} {when.tz}"

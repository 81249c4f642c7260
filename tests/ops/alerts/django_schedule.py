"""Print what the harness reads from django-celery-beat's tables. It runs in a process of its own."""

import json
from datetime import UTC, datetime, timedelta

import django
from celery import Celery
from django.conf import settings
from django.core.management import call_command

from harness.ops.jobs.schedule import describe, read_stored


def main():
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, USE_TZ=True)
    django.setup()
    call_command("migrate", verbosity=0)
    from django_celery_beat.models import ClockedSchedule, CrontabSchedule, IntervalSchedule, PeriodicTask

    now, hourly = datetime.now(UTC), IntervalSchedule.objects.create(every=1, period="hours")
    for name, fields in {
        "hourly": {"interval": hourly},
        "tokyo": {"crontab": CrontabSchedule.objects.create(minute="30", hour="9", timezone="Asia/Tokyo")},
        "disabled": {"interval": hourly, "enabled": False},
        "future": {"interval": hourly, "start_time": now + timedelta(days=1)},
        "expired": {"interval": hourly, "expires": now - timedelta(days=1)},
        "once": {"clocked": ClockedSchedule.objects.create(clocked_time=now), "one_off": True},
    }.items():
        PeriodicTask.objects.create(name=name, task="pay", **fields)
    after, entries = datetime(2027, 1, 1, tzinfo=UTC), read_stored(Celery()).values()
    active = {each.name: [describe(each.when), str(each.get_next_due(after))] for each in entries if each.is_active}
    print(json.dumps(active))


if __name__ == "__main__":
    main()

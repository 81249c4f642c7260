"""An entry of the beat schedule that has no success in time is marked as overdue, and opens an alert."""

import json
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery
from celery.schedules import crontab, maybe_schedule, schedule

from harness.ops.alerts.missed import MIN_MARGIN, ScheduleWatcher
from harness.ops.jobs.schedule import BeatEntry, describe, read_stored
from harness.store.fence import FenceState
from tests.ops.alerts.activity import report, run, succeed
from tests.ops.alerts.alerting import open_alerts
from tests.ops.cli.conftest import Shell
from tests.rigs.workers import ROOT

BOTH = {"missed:job", "missed:plain"}


def do_nothing(): ...


@pytest.fixture
def shell(place):
    with closing(Shell(place.url, track=["mail"])) as made:
        made.app.task(name="mail", shared=False)(do_nothing)
        made.app.task(name="untracked", shared=False)(do_nothing)
        tasks = {"job": "pay", "plain": "mail", "other": "untracked", "foreign": "somebody.elses"}
        made.app.conf.beat_schedule = {name: {"task": task, "schedule": 60.0} for name, task in tasks.items()}
        yield made


@pytest.fixture
def look(shell, place):
    """Review the schedule `after` seconds have passed, and return the open alerts."""
    watcher = ScheduleWatcher()
    watcher(shell.harness)
    watcher._began -= MIN_MARGIN

    def look(after=0):
        times = ", ".join(
            f"{c} = {c} - :after * interval '1 s'" for c in ("watched_since", "succeeded_at", "missed_at")
        )
        place.run(f"UPDATE core.schedule_entries SET {times}", after=after)
        watcher(shell.harness)
        return {*open_alerts(place)}

    return look


def test_entry_is_overdue_after_its_period_and_margin_until_it_succeeds(look, place, shell):
    assert [look(), look(120), look(90)] == [set(), set(), BOTH]
    assert shell("schedule").stdout.count("every 1 min; OVERDUE since") == 2
    succeed(place, entries=[("mail", "plain"), ("pay", "another entry")])
    assert {*open_alerts(place)} == look() == {"missed:job"}
    listed = {each["name"]: each for each in shell.json("schedule")}
    assert (listed["job"]["schedule"], listed["job"]["when"]) == ("60.0", "every 1 min")
    assert (bool(listed["plain"]["last"]), listed["plain"]["overdue_since"]) == (True, None)


def test_removed_or_changed_entry_closes_its_alert(look, shell):
    assert look(600) == BOTH
    del shell.app.conf.beat_schedule["job"]
    shell.app.conf.beat_schedule["plain"]["schedule"] = 30.0
    assert look() == set()


@pytest.mark.parametrize(("target", "left"), [("job:pay", {"missed:plain"}), ("queue:celery", set())])
def test_paused_entry_is_watched_again_from_the_end_of_the_pause(look, shell, target, left):
    shell("pause", target, "--reason", "maintenance")
    assert look(600) == left
    shell("resume", target)
    assert [look(60), look(600)] == [left, BOTH]


def test_running_entry_is_not_overdue(look, place):
    report(place, run(1, task="mail", entry="plain"))
    assert look(600) == {"missed:job"}


def test_fence_proves_a_success_that_no_worker_reported(look, place):
    place.fence(f"job@{datetime.now(UTC).replace(second=0, microsecond=0).isoformat()}", FenceState.DONE)
    assert look(600) == {"missed:plain"}


def test_new_watch_process_lets_workers_catch_up(look, place, shell):
    place.run("UPDATE core.schedule_entries SET watched_since = now() - interval '1 day'")
    ScheduleWatcher()(shell.harness)
    assert open_alerts(place) == {}
    assert look() == BOTH


def in_berlin(when):
    app = Celery(set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    return maybe_schedule(when, app=app)


@pytest.mark.parametrize(
    ("when", "after", "due"),
    [
        (crontab(0, 9), "2027-03-27T09:00:05+01:00", "2027-03-28T09:00+02:00"),
        (crontab(0, 9), "2027-10-30T09:00:05+02:00", "2027-10-31T09:00+01:00"),
        (crontab(30, 2), "2027-03-27T02:30:05+01:00", "2027-03-29T02:30+02:00"),
        (crontab(30, 2), "2027-10-30T02:30:05+02:00", "2027-10-31T02:30+01:00"),
        (crontab(30, 2), "2027-10-31T02:30:05+02:00", "2027-11-01T02:30+01:00"),
        (crontab(0, 9, day_of_week="mon-fri"), "2027-01-01T09:00:05+01:00", "2027-01-04T09:00+01:00"),
        (crontab(0, 0, day_of_month=29, month_of_year=2), "2027-01-01T00:00Z", "2028-02-29T00:00+01:00"),
        (timedelta(days=1), "2027-03-27T08:00Z", "2027-03-28T08:00Z"),
        (type("BusinessDays", (schedule,), {})(60), "2027-01-01T00:00Z", None),
    ],
)
def test_next_due_time_across_daylight_saving(when, after, due):
    found = BeatEntry("e", "pay", in_berlin(when)).get_next_due(datetime.fromisoformat(after))
    assert found == (due and datetime.fromisoformat(due))


@pytest.mark.parametrize(
    ("when", "words"),
    [
        (60.0, "every 1 min"),
        (timedelta(hours=2), "every 2 h"),
        (crontab(15, 3), "every day at 03:15 Europe/Berlin"),
        (crontab(0, 9, day_of_week="mon"), "every Monday at 09:00 Europe/Berlin"),
        (crontab("*/5"), "every 5 min"),
        (crontab(10), "every hour at minute 10"),
        (crontab("*/5", day_of_month=[1, 15]), "crontab */5 * [1,15] * * Europe/Berlin"),
    ],
)
def test_schedule_is_described_in_words(when, words):
    assert describe(in_berlin(when)) == words


@pytest.mark.slow
@pytest.mark.process
def test_entries_of_django_celery_beat_are_read():
    pytest.importorskip("django_celery_beat")
    command = [sys.executable, "-m", "tests.ops.alerts.django_schedule"]
    assert json.loads(subprocess.check_output(command, cwd=ROOT, timeout=300)) == {
        "hourly": ["every 1 h", "2027-01-01 01:00:00+00:00"],
        "tokyo": ["every day at 09:30 Asia/Tokyo", "2027-01-01 00:30:00+00:00"],
    }


def test_entry_of_redbeat_alerts_until_it_is_disabled(look, shell, redis_url):
    redbeat = pytest.importorskip("redbeat.schedulers")
    shell.app.conf.update(redbeat_redis_url=redis_url, beat_schedule={})
    entry = redbeat.RedBeatSchedulerEntry("stored", "mail", crontab(), app=shell.app).save()
    with closing(redbeat.get_redis(shell.app)):
        assert [look(), look(600)] == [set(), {"missed:stored"}]
        entry.enabled = False
        entry.save()
        assert not read_stored(shell.app)["stored"].is_active
        assert look() == set()
        assert "every 1 min, disabled" in shell("schedule").stdout


def test_old_success_of_an_overdue_entry_is_not_shown_as_its_last_run(look, place, shell):
    def read_outcome():
        return next(each["outcome"] for each in shell.json("schedule") if each["name"] == "plain")

    look()
    succeed(place, entries=[("mail", "plain")])
    assert read_outcome() == "completed"
    assert look(600) == BOTH
    assert read_outcome() == "last known success"

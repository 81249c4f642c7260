"""IDs of scheduled jobs, using Celery's scheduler and schedules with a simulated clock."""

import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, beat
from celery.schedules import BaseSchedule, crontab, schedule, solar
from hypothesis import given, settings
from hypothesis import strategies as st

from harness import Harness, JobTask
from harness.arguments.digest import FIRING
from harness.jobs.beat import due_time, install_ids

#: The period in seconds, and the schedule. Celery rounds relative schedules down, so 90 s means every minute.
SCHEDULES: dict[str, tuple[float, Callable[[], BaseSchedule]]] = {
    "every minute": (60, crontab),
    "three times an hour": (1200, lambda: crontab(minute="*/20")),
    "every hour": (3600, lambda: crontab(minute="0")),
    "at night": (86_400, lambda: crontab(minute="30", hour="2")),
    "sunrise": (86_400, lambda: solar("sunrise", 52.5, 13.4)),
    **{f"{n} s": (n, partial(schedule, n)) for n in (0.7, 10.0, 90.0, 5400.0, 129_600.0)},
    **{
        f"{n} s, relative": (rounded, partial(schedule, n, True))
        for n, rounded in {1: 1, 1.5: 1, 10: 10, 90: 60, 5400: 3600, 7200: 7200}.items()
    },
    **{
        f"{n} days, relative": (rounded * 86_400, partial(schedule, n * 86_400, True))
        for n, rounded in {1: 1, 1.5: 1, 2: 2}.items()
    },
}
#: Time zones and their daylight saving transitions.
CHANGES = {
    "Europe/Berlin": ("2026-03-29T01:00", "2026-10-25T01:00"),
    "America/Havana": ("2026-03-08T05:00", "2026-11-01T05:00"),  # at midnight
    "Australia/Lord_Howe": ("2026-04-04T15:00", "2026-10-03T15:30"),  # by half an hour
    "Asia/Kolkata": ("2026-06-01T00:00",),
}


class Sky:
    """A fake `ephem` observer for Berlin in spring. Like the real one, its result varies slightly with `start`."""

    @staticmethod
    def next_rising(_: Any, start: datetime) -> Any:
        noise = timedelta(microseconds=start.microsecond % 100_000)
        day = datetime(2026, 1, 1, 4, tzinfo=UTC) + noise
        while day <= start:
            day += timedelta(hours=23, minutes=58)
        return SimpleNamespace(datetime=lambda: day.replace(tzinfo=None))


@pytest.fixture(scope="module", autouse=True)
def _ephem() -> Iterator[None]:
    """Replace `ephem`, which only solar schedules need."""
    with pytest.MonkeyPatch.context() as patch:
        fake = SimpleNamespace(Observer=Sky, Sun=object, Date=lambda moment: moment, CircumpolarError=ArithmeticError)
        patch.setitem(sys.modules, "ephem", fake)
        yield


class Recorded(JobTask):
    """A job that records its ID on the app instead of being sent."""

    abstract = True

    def apply_async(self, args: Any = None, kwargs: Any = None, task_id: str | None = None, **options: Any) -> Any:
        assert task_id is not None
        self.app.send(task_id)


class World(Celery):
    """An app with a simulated clock and up to two beats. It checks each message that they send."""

    def begin(self, name: str, zone: str, start: datetime) -> None:
        self.conf.update(timezone=zone, result_expires=None)
        harness = Harness(self, service="beats", database_url="postgresql://nobody@127.0.0.1:1/none")
        harness.job(name="job", base=Recorded, shared=False)(job)
        self.period, make = SCHEDULES[name]
        self.when = make()
        self.when.app = self
        #: The real time, and the clock's error.
        self.passed, self.wrong = start, timedelta(0)
        self.beats: dict[int, tuple[beat.Scheduler, datetime]] = {}
        self.files: dict[int, datetime | None] = {0: None, 1: None}
        self.runs: dict[str, datetime] = {}
        #: Violations are collected, because beat would log an exception and continue.
        self.faults: list[str] = []

    def now(self) -> datetime:
        return (self.passed + self.wrong).astimezone(self.timezone)

    # Beat lifecycle

    def start(self, number: int) -> None:
        scheduler = beat.Scheduler(self, schedule={}, max_interval=10**9, lazy=True)
        scheduler.schedule["entry"] = beat.ScheduleEntry(
            "entry", "job", self.files[number], schedule=self.when, app=self
        )
        vars(scheduler)["producer"] = None
        install_ids(self, scheduler)
        self.beats[number] = (scheduler, self.passed)

    def save(self, number: int) -> None:
        if number in self.beats:
            self.files[number] = self.beats[number][0].schedule["entry"].last_run_at

    def run(self, seconds: float) -> None:
        """Advance the clock. The number of ticks is capped, because Celery sometimes fires continuously."""
        end = self.passed + timedelta(seconds=seconds)
        for _ in range(150):
            if not self.beats:
                break
            number, (scheduler, wakes) = min(self.beats.items(), key=lambda item: item[1][1])
            if wakes >= end:
                break
            self.passed = max(self.passed, wakes)
            pause = scheduler.tick()
            self.beats[number] = (scheduler, self.passed + timedelta(seconds=max(0.0, pause) + 0.002))
        self.passed = end

    # Checking messages

    def send(self, job_id: str) -> None:
        now = self.now().astimezone(UTC)
        before = max((run for run in self.runs.values() if run <= now), default=None)
        after = min((run for run in self.runs.values() if run > now), default=None)  # the clock was put back
        owed = (before is None or self.is_due_between(before, now)) and (
            after is None or self.is_due_between(now, after)
        )
        if owed and job_id in self.runs:
            self.faults.append(f"{job_id}: the run of {now} is lost; there was one at {self.runs[job_id]}")
        if not owed and job_id not in self.runs and not isinstance(self.when, schedule):
            self.faults.append(f"{job_id}: the run of {now} is one too many, after that of {before}")
        self.runs.setdefault(job_id, now)

    def is_due_between(self, start: datetime, end: datetime) -> bool:
        """Return whether Celery would fire again by `end` after a run at `start`."""
        slack = timedelta(seconds=0.2 if isinstance(self.when, solar) else 0)
        due = start
        for _ in range(100):
            # Use the app's time zone, as beat does: a relative schedule rounds in the zone of its argument.
            due = self.now().astimezone(UTC) + self.when.remaining_estimate(due.astimezone(self.timezone))
            if due > end + slack or due > start + slack:
                break
        return start + slack < due <= end + slack


def job() -> None: ...


PARTS = st.floats(0.01, 2.5)
NUMBERS = st.sampled_from((0, 0, 1))
STEPS = st.one_of(
    st.tuples(st.just("run"), PARTS),
    st.tuples(st.just("run"), PARTS),
    st.tuples(st.just("start"), NUMBERS),
    st.tuples(st.just("save"), NUMBERS),
    st.tuples(st.just("kill"), NUMBERS),
    st.tuples(st.just("lose the file"), NUMBERS),
    st.tuples(st.just("stand still"), PARTS),
    st.tuples(st.just("clock"), st.floats(-1.5, 1.5)),
)


@pytest.mark.parametrize("name", SCHEDULES)
@settings(max_examples=12)  # each example covers many runs
@given(
    change=st.sampled_from([(zone, change) for zone, changes in CHANGES.items() for change in changes]),
    earlier=st.floats(0, 3),
    steps=st.lists(STEPS, max_size=12),
)
def test_scheduled_runs_are_neither_lost_nor_repeated(
    name: str, change: tuple[str, str], earlier: float, steps: list[tuple[str, Any]]
) -> None:
    """Covers restarts, lost files, stalls, clock jumps and daylight saving transitions."""
    zone, moment = change
    world = World("beats", broker="memory://", set_as_current=False)
    world.begin(name, zone, datetime.fromisoformat(moment).replace(tzinfo=UTC) - timedelta(hours=earlier))
    world.start(0)
    for what, much in [*steps, ("run", 2.0)]:
        if what == "run":
            world.run(much * world.period)
        elif what == "start":
            world.start(much)
        elif what == "save":
            world.save(much)
        elif what == "kill":
            world.beats.pop(much, None)
        elif what == "lose the file":
            world.files[much] = None
        elif what == "stand still":
            world.passed += timedelta(seconds=much * world.period)
        else:
            world.wrong += timedelta(seconds=much * world.period)
    world.close()
    assert world.faults == []
    if world.runs:
        # Two unsynchronized beats produce one run per period, plus at most one at each end.
        passed = max(world.runs.values()) - min(world.runs.values())
        assert len(world.runs) <= passed.total_seconds() / world.period + 3


class Clocked(BaseSchedule):  # type: ignore[misc]
    """A one-off schedule, like django-celery-beat's `clocked`."""

    def __init__(self, at: datetime) -> None:
        self.at = at
        super().__init__()

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        return self.at - self.now()


def test_due_time_supports_custom_schedules() -> None:
    at = datetime(2026, 3, 1, 12, tzinfo=UTC)
    later, last = at + timedelta(hours=1), at + timedelta(hours=2)
    assert due_time(Clocked(at), at - timedelta(days=9), later) == at
    assert due_time(Clocked(at), later, last) == later, "the entry was re-enabled"
    assert due_time(schedule(0), last, last + timedelta(seconds=1)) == last, (
        "each run of an always-due entry has its own ID"
    )


def test_naive_last_run_is_utc() -> None:
    """django-celery-beat stores naive datetimes if Django does."""
    naive = datetime(2026, 3, 1, 12)
    app = Celery("naive", set_as_current=False)
    assert due_time(crontab(app=app), naive, naive + timedelta(minutes=5)) == datetime(2026, 3, 1, 12, 5, tzinfo=UTC)


def test_only_lazy_arguments_may_differ_between_beats() -> None:
    """Other differences share one ID without the FIRING header, so that the worker reports a conflict."""
    app, now, sent = Celery("regions", broker="memory://", set_as_current=False), datetime.now(UTC), list[Any]()

    @app.task(name="sync", base=JobTask, shared=False)
    def sync(region: str) -> None: ...

    scheduler = SimpleNamespace(
        reserve=lambda entry: SimpleNamespace(last_run_at=now),
        apply_async=lambda entry, **_: sent.append(entry.options),
    )
    install_ids(app, scheduler)
    for region in ("eu", "us", beat.BeatLazyFunc(str)):
        about = {"name": "sync", "task": "sync", "args": (region,), "schedule": schedule(60, app=app)}
        scheduler.apply_async(beat.ScheduleEntry(**about, last_run_at=now, app=app))
    assert len({options["task_id"] for options in sent}) == 1
    assert [FIRING in options["headers"] for options in sent] == [False, False, True]

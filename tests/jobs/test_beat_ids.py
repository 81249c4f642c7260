"""The ids of the jobs that beat sends: Celery's own scheduler and schedules, with a clock that the test turns."""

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
from harness.core.digest import FIRING
from harness.jobs.beat import due_time, install_ids

#: Seconds between two runs, and the schedule. Celery rounds relative ones down: 90 s are every minute.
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
#: Zones, and when their clocks are changed.
CHANGES = {
    "Europe/Berlin": ("2026-03-29T01:00", "2026-10-25T01:00"),
    "America/Havana": ("2026-03-08T05:00", "2026-11-01T05:00"),  # at midnight
    "Australia/Lord_Howe": ("2026-04-04T15:00", "2026-10-03T15:30"),  # by half an hour
    "Asia/Kolkata": ("2026-06-01T00:00",),
}


class Sky:
    """What `ephem` gives for Berlin in spring. Like it, it answers a little differently from each start."""

    @staticmethod
    def next_rising(_: Any, start: datetime) -> Any:
        noise = timedelta(microseconds=start.microsecond % 100_000)
        day = datetime(2026, 1, 1, 4, tzinfo=UTC) + noise
        while day <= start:
            day += timedelta(hours=23, minutes=58)
        return SimpleNamespace(datetime=lambda: day.replace(tzinfo=None))


@pytest.fixture(scope="module", autouse=True)
def _ephem() -> Iterator[None]:
    """Solar schedules need a package that nothing else here needs."""
    with pytest.MonkeyPatch.context() as patch:
        fake = SimpleNamespace(Observer=Sky, Sun=object, Date=lambda moment: moment, CircumpolarError=ArithmeticError)
        patch.setitem(sys.modules, "ephem", fake)
        yield


class Recorded(JobTask):
    """A job that is not sent; its app notes the id."""

    abstract = True

    def apply_async(self, args: Any = None, kwargs: Any = None, task_id: str | None = None, **options: Any) -> Any:
        assert task_id is not None
        self.app.send(task_id)


class World(Celery):
    """An app with a clock, and up to two beats, which come and go. It looks at each message that they send."""

    def begin(self, name: str, zone: str, start: datetime) -> None:
        self.conf.update(timezone=zone, result_expires=None)
        harness = Harness(self, service="beats", database_url="postgresql://nobody@127.0.0.1:1/none")
        harness.job(name="job", base=Recorded, shared=False)(job)
        self.period, make = SCHEDULES[name]
        self.when = make()
        self.when.app = self
        #: The time that passes, and what the clock is wrong by.
        self.passed, self.wrong = start, timedelta(0)
        self.beats: dict[int, tuple[beat.Scheduler, datetime]] = {}
        self.files: dict[int, datetime | None] = {0: None, 1: None}
        self.runs: dict[str, datetime] = {}
        #: What is wrong with them. Beat would log an error that is raised, and go on.
        self.faults: list[str] = []

    def now(self) -> datetime:
        return (self.passed + self.wrong).astimezone(self.timezone)

    # -- what happens to the beats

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
        """Let time pass. Where Celery makes beat send without a pause, nobody looks at more than the beginning."""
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

    # -- what they send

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
        """Would Celery, after a run at `start`, send again by `end`?"""
        slack = timedelta(seconds=0.2 if isinstance(self.when, solar) else 0)
        due = start
        for _ in range(100):
            # In the app's zone, as beat has its last run: a relative schedule rounds in that of its argument.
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
@settings(max_examples=12)  # each has many runs, and 1500 have found nothing more
@given(
    change=st.sampled_from([(zone, change) for zone, changes in CHANGES.items() for change in changes]),
    earlier=st.floats(0, 3),
    steps=st.lists(STEPS, max_size=12),
)
def test_a_job_runs_as_often_as_a_beat_that_knows_all_runs_would_send_it(
    name: str, change: tuple[str, str], earlier: float, steps: list[tuple[str, Any]]
) -> None:
    """Whatever happens to the beats and their clock, and where the zone's clocks are changed."""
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
        # Two beats that are out of step have one run for each period, and at most one more at the begin and the end.
        passed = max(world.runs.values()) - min(world.runs.values())
        assert len(world.runs) <= passed.total_seconds() / world.period + 3


class Clocked(BaseSchedule):  # type: ignore[misc]
    """As that of django-celery-beat: due once, at a time of its own."""

    def __init__(self, at: datetime) -> None:
        self.at = at
        super().__init__()

    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        return self.at - self.now()


def test_a_schedule_of_another_kind() -> None:
    at = datetime(2026, 3, 1, 12, tzinfo=UTC)
    later, last = at + timedelta(hours=1), at + timedelta(hours=2)
    assert due_time(Clocked(at), at - timedelta(days=9), later) == at
    assert due_time(Clocked(at), later, last) == later, "somebody has switched it on again"
    assert due_time(schedule(0), last, last + timedelta(seconds=1)) == last, "always due: each run has its own name"


def test_a_last_run_without_a_zone_is_in_utc() -> None:
    """So django-celery-beat keeps it where Django does."""
    naive = datetime(2026, 3, 1, 12)
    app = Celery("naive", set_as_current=False)
    assert due_time(crontab(app=app), naive, naive + timedelta(minutes=5)) == datetime(2026, 3, 1, 12, 5, tzinfo=UTC)


def test_beats_with_arguments_of_their_own_send_another_content() -> None:
    """One id, so that the worker sees the conflict. Only what beat works out when it sends is the same firing."""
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

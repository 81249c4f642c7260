"""Unique keys and limits hold for the jobs that two of Celery's beat schedulers send."""

from datetime import UTC, datetime, timedelta

import pytest
from celery.beat import Scheduler

from harness import Limit, Unique
from harness.jobs.beat import install_ids

START = datetime(2026, 3, 1, 12, tzinfo=UTC)


@pytest.fixture(params=[True, False], ids=["atomic", "non-atomic"])
def define(request, harness):
    """Return a function that defines a job which is due every minute. Its runs are counted in `runs`."""

    def define(**options):
        @harness.job(name="sweep", shared=False, atomic=request.param, **options)
        def sweep() -> None:
            sweep.runs += 1

        sweep.runs = 0
        harness.app.conf.beat_schedule = {"sweep": {"task": "sweep", "schedule": 60}}
        return sweep

    return define


@pytest.fixture
def fire(harness, harness_jobs, monkeypatch):
    """Return a function that has two schedulers send the job in each of the next `minutes`, and delivers it."""

    def fire(minutes):
        app, now = harness.app, START
        monkeypatch.setattr(app, "now", lambda: now)
        beats = [Scheduler(app), Scheduler(app)]
        for beat in beats:
            install_ids(app, beat)
        for _ in range(minutes):
            now += timedelta(minutes=1)
            for beat in beats:
                entry = beat.schedule["sweep"]
                beat.reserve(entry)
                beat.apply_entry(entry)
            harness_jobs.drain()

    return fire


@pytest.mark.parametrize(("options", "runs"), [({}, 1), ({"while_running": "skip"}, 0)], ids=["merge", "skip"])
def test_periodic_unique_job_does_not_pile_up(define, fire, harness_jobs, options, runs):
    sweep = define(unique=Unique(**options))
    with harness_jobs.running(sweep):
        fire(minutes=3)
        assert sweep.runs == 0
    harness_jobs.advance(3600)
    assert sweep.runs == runs
    firings = [f"sweep@2026-03-01T12:0{minute}:00+00:00" for minute in (1, 2, 3)]
    assert {job.job_id: job.ended for job in harness_jobs.rows()} == dict.fromkeys(firings, True)
    assert harness_jobs.merged_into(firings[0]) == (firings[-1] if runs else None)


def test_periodic_job_waits_for_its_limit_and_runs_once_per_firing(define, fire, harness_jobs):
    sweep = define(limits=[Limit("sweeps", concurrency=1)])
    with harness_jobs.running(sweep):
        fire(minutes=3)
        assert sweep.runs == 0
    harness_jobs.advance(0)
    assert sweep.runs == 3

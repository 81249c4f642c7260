"""The watch process runs the maintenance tasks that beat does not."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery

from harness import Harness
from harness.core.task_names import PRUNE
from harness.ops.periodic.overdue import get_intervals, run_if_overdue
from harness.ops.watch import start_maintenance
from tests.rigs.workers import State, until


@pytest.fixture
def state(database):
    made = State(database)
    made.sql(
        "INSERT INTO core.processed_jobs (job_id, consumer, state, processed_at) "
        "VALUES ('old', 'shop/task', 'done', now() - interval '30 days'), ('new', 'shop/task', 'done', now())"
    )
    yield made
    made.close()


@pytest.fixture
def make_harness(database, request):
    def make(**settings):
        harness = Harness(Celery("shop", set_as_current=False), database_url=database, **settings)
        request.addfinalizer(harness.close)
        return harness

    return make


def pass_hours(state, hours):
    state.sql("UPDATE core.maintenance SET claimed_at = claimed_at - make_interval(hours => :n)", n=hours)
    state.sql("UPDATE core.presence SET seen_at = seen_at - make_interval(hours => :n)", n=hours)


def test_watch_prunes_without_beat(make_harness, state):
    stop, before = threading.Event(), set(threading.enumerate())
    start_maintenance(make_harness(prune_every=0.2), stop)
    [thread] = set(threading.enumerate()) - before
    try:
        until(lambda: state.fence("old") is None)
    finally:
        stop.set()
        thread.join()
    assert state.fence("new") == "done"
    assert state.sql("SELECT 1 FROM core.presence WHERE role = 'beat'") == []


def test_one_watch_process_runs_an_overdue_task_per_interval(make_harness, state):
    harness = make_harness()
    assert not run_if_overdue(harness, PRUNE)
    for hours in (2, 1):
        pass_hours(state, hours)
        with ThreadPoolExecutor(4) as pool:
            assert sum(pool.map(run_if_overdue, [harness] * 4, [PRUNE] * 4)) == 1


def test_watch_takes_over_only_after_beat_has_stopped(make_harness, state):
    harness = make_harness()
    harness.app.tasks[PRUNE].run()
    assert not run_if_overdue(harness, PRUNE)
    for _ in range(3):
        pass_hours(state, 1)
        assert not run_if_overdue(harness, PRUNE)
        harness.app.tasks[PRUNE].run()
    pass_hours(state, 2)
    assert run_if_overdue(harness, PRUNE)


def test_disabled_task_stays_disabled(make_harness):
    assert PRUNE not in get_intervals(make_harness(prune_every=None))


def test_unusable_table_leaves_maintenance_to_beat(make_harness, state):
    state.sql("DROP TABLE core.maintenance")
    assert not run_if_overdue(make_harness(), PRUNE)

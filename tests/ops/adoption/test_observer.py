"""Observation covers a sample of runs, and changes nothing about them or about the process."""

import builtins
import fcntl
import os
import pickle
import shutil
import socket
import subprocess
import sys
import traceback
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest
from celery import Celery, signals
from celery.app.trace import build_tracer
from celery.backends.base import Backend
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session

from harness.db.urls import with_driver
from harness.ops.adoption import observer
from harness.ops.adoption.observation import OBSERVED, Observation
from harness.ops.adoption.observer import BURST, INTERVAL, RARE_INTERVAL, WELL_OBSERVED, Observer, Sampler
from harness.ops.adoption.profile import Profile
from tests.rigs.servers import run_sql


def call(body):
    return body()


@pytest.fixture
def clock(monkeypatch):
    now = SimpleNamespace(seconds=1000.0)
    monkeypatch.setattr(observer, "time", SimpleNamespace(monotonic=lambda: now.seconds))
    return now


@pytest.fixture
def tracked(clock):
    """Call functions as the body of one tracked task, and collect the profiles."""
    app, profiles = Celery("observed", set_as_current=False), []
    task = app.task(call, name="observed", shared=False, lazy=False)
    watching = Observer([task], SimpleNamespace(send=lambda name, profile: profiles.append(profile)))
    trace = build_tracer(task.name, task, app=app)
    yield SimpleNamespace(run=lambda body: trace("id", (body,), {}, {"id": "id"}).retval, profiles=profiles)
    signals.task_prerun.disconnect(watching._start)
    signals.task_postrun.disconnect(watching._finish)
    app.close()


def test_busy_task_is_sampled(tracked, clock):
    for _ in range(3):
        for _ in range(100):
            tracked.run(int)
        clock.seconds += INTERVAL
    assert len(tracked.profiles) == BURST + 2


def count_samples(sampler, clock, seconds):
    """Start a run in each second."""
    taken = 0
    for _ in range(seconds):
        taken += sampler.take("task")
        clock.seconds += 1
    return taken


def test_observation_winds_down(clock):
    sampler = Sampler(["task"])
    assert count_samples(sampler, clock, 2 * WELL_OBSERVED) == WELL_OBSERVED
    assert count_samples(sampler, clock, 10 * int(RARE_INTERVAL)) == 10


@pytest.mark.parametrize(("stored", "samples"), [(0, WELL_OBSERVED), (5000, BURST)])
def test_new_worker_counts_the_stored_runs(clock, stored, samples):
    sampler = Sampler(["task"])
    sampler.note_stored("task", Profile(runs=stored))
    assert count_samples(sampler, clock, 2 * WELL_OBSERVED) == samples


def test_no_wrapper_outlives_a_run(tracked):
    def get_functions():
        return [id(each) for each in (builtins.open, os.remove, socket.socket.sendall, subprocess.Popen.__init__)]

    before = get_functions()
    assert set(before).isdisjoint(tracked.run(get_functions))
    tracked.run(lambda: 1 / 0)
    assert tracked.profiles[-1].failures == 1
    assert get_functions() == before


def test_patch_made_by_a_task_survives_the_run(tracked):
    patch, original = mock.patch("os.system"), os.system
    assert tracked.run(patch.start) is os.system
    patch.stop()
    tracked.run(int)
    assert os.system is original


def test_wrapped_functions_behave_like_the_originals(tracked, tmp_path):
    def use_them():
        assert os.unlink in os.supports_dir_fd
        assert pickle.loads(pickle.dumps(os.remove)) is os.remove
        assert (os.remove.__name__, type("Store", (), {"remove": os.remove})().remove) == ("remove", os.remove)
        with pytest.raises(TypeError, match="mode"):
            open(tmp_path / "file", mode=1)  # noqa: SIM115
        with pytest.raises(FileNotFoundError) as raised:
            os.remove(tmp_path / "missing")
        return [frame.name for frame in traceback.extract_tb(raised.tb)]

    assert tracked.run(use_them) == ["use_them"]


def lock(path):
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)


@pytest.mark.parametrize(
    ("action", "effects"),
    [
        (lambda path: path.read_text(), []),
        (lambda path: path.write_text("new"), ["file"]),
        (lambda path: open(file=path, mode="ab").close(), ["file"]),
        (lambda path: os.close(os.open(path, os.O_RDWR)), ["file"]),
        (lambda path: shutil.move(path, f"{path}.done"), ["file"]),
        (lambda path: shutil.rmtree(path.parent), ["file"]),
        (lock, ["lock"]),
        pytest.param(lambda path: subprocess.run(["true"], check=True), ["subprocess"], marks=pytest.mark.process),
    ],
)
def test_effect_is_observed(tracked, tmp_path, action, effects):
    (path := tmp_path / "upload").write_text("old")
    tracked.run(lambda: action(path))
    assert (tracked.profiles[0].failures, list(tracked.profiles[0].effects)) == (0, effects)


def test_work_for_an_existing_thread_is_observed(tracked):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        tracked.run(lambda: pool.submit(int).result())
    assert list(tracked.profiles[0].effects) == ["concurrency"]


def update_result(*args, **kwargs):
    statement = "UPDATE django_celery_results_taskresult SET status = 'PROGRESS'"
    OBSERVED.get().executed(object(), "django:default", statement, autocommit=True)


def test_write_to_the_result_table_counts_only_if_it_is_the_applications(tracked):
    with Celery(set_as_current=False) as app:
        backend = Backend(app)
        backend._store_result = update_result
        tracked.run(lambda: backend.store_result("id", None, "PROGRESS"))
    tracked.run(update_result)
    assert [profile.writes for profile in tracked.profiles] == [[], ["UPDATE django_celery_results_taskresult"]]


def test_committed_write_does_not_keep_the_variables_of_its_function(tracked, database):
    def write():
        marker = set()
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO notes VALUES (1)"))
        return weakref.ref(marker)

    engine = create_engine(with_driver(database))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE notes (id int)"))

    is_released = tracked.run(lambda: write()() is None)

    engine.dispose()
    assert (is_released, tracked.profiles[0].commits) == (True, 1)


def test_soft_time_limit_at_an_observed_commit_leaves_no_transaction_open(tracked, database):
    def write():
        with Session(engine) as session:
            session.execute(text("INSERT INTO notes VALUES (1)"))
            with mock.patch.object(Observation, "_add_commit", interrupt):
                session.commit()

    engine = create_engine(with_driver(database))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE notes (id int)"))
    interrupt = mock.Mock(side_effect=SoftTimeLimitExceeded)

    outcome = tracked.run(write)

    with engine.connect() as connection:  # the next task gets the same connection
        inherited = connection.scalar(text("SELECT txid_current_if_assigned()"))
        rows = connection.scalar(text("SELECT count(*) FROM notes"))
    engine.dispose()
    assert (interrupt.call_count, inherited) == (1, None)
    assert (outcome is not None, rows) == (True, 0)


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_soft_time_limit_at_the_commit_of_a_lost_connection_spares_the_next_task(tracked, database, driver):
    def write():
        with engine.connect() as connection:
            connection.execute(text("INSERT INTO notes VALUES (1)"))
            pid = connection.scalar(text("SELECT pg_backend_pid()"))
            run_sql(database, "SELECT pg_terminate_backend(%s, 30000)", pid)
            interrupt = mock.patch.object(Observation, "_add_commit", side_effect=SoftTimeLimitExceeded)
            with interrupt, pytest.raises(SoftTimeLimitExceeded):
                connection.commit()

    engine = create_engine(make_url(database).set(drivername=f"postgresql+{driver}"))
    run_sql(database, "CREATE TABLE notes (id int)")

    outcome = tracked.run(write)

    with engine.connect() as connection:
        rows = connection.scalar(text("SELECT count(*) FROM notes"))
    engine.dispose()
    assert (outcome, rows) == (None, 0)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="SQLAlchemy skips the commit if any listener raises")
def test_soft_time_limit_on_entering_the_commit_listener_leaves_no_transaction_open(tracked, database):
    def write():
        with Session(engine) as session:
            session.execute(text("SELECT txid_current()"))
            with mock.patch.object(observer, "_end_transaction", side_effect=SoftTimeLimitExceeded):
                session.commit()

    engine = create_engine(with_driver(database))
    tracked.run(write)

    with engine.connect() as connection:
        inherited = connection.scalar(text("SELECT txid_current_if_assigned()"))
    engine.dispose()
    assert inherited is None


def test_soft_time_limit_at_an_observed_commit_keeps_djangos_transaction(database):
    """Unlike SQLAlchemy, Django lets the task commit it later."""
    command = [sys.executable, "-m", "tests.ops.adoption.interrupted_app", database]
    assert subprocess.check_output(command, text=True, timeout=120).split() == ["item", "stopped"]

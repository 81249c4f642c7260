"""`harness adopt` offers a task that commits several times only one transaction, and its default report stays short."""

import json
import textwrap
from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from celery import Celery, signals
from celery.app.trace import build_tracer
from click.testing import CliRunner
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from harness import Harness
from harness.ops.adoption.observer import Observer
from harness.ops.adoption.profile import Profile
from harness.ops.cli import adopt
from harness.runtime import Runtime

TWO_WAYS = "Rewrite the task as one transaction, or leave it tracked."
WARNING = "a second run or a replay sees the earlier commits"


def claims_then_works(db):
    if db.scalar(text("SELECT status FROM orders")) != "pending":
        return
    db.execute(text("UPDATE orders SET status = 'processing'"))
    db.commit()
    db.execute(text("INSERT INTO shipments VALUES (1)"))
    db.commit()


@contextmanager
def step(db):
    yield
    db.commit()


def save_progress(db):
    db.commit()


def commits_inside_a_step(db):
    with step(db):
        db.execute(text("UPDATE orders SET status = 'processing'"))
        save_progress(db)
        db.execute(text("INSERT INTO shipments VALUES (1)"))


def commits_once(db):
    db.execute(text("UPDATE orders SET status = 'done'"))
    db.execute(text("INSERT INTO shipments VALUES (1)"))
    db.commit()


def observe(task):
    """Run a task under Celery's tracer, and return its profile."""
    engine, profile = create_engine("sqlite://"), Profile()
    watching = Observer([task], SimpleNamespace(send=lambda _, run: profile.add(vars(run))), job_engine=engine)
    try:
        with engine.begin() as connection:
            connection.execute(text("CREATE TABLE orders AS SELECT 'pending' AS status"))
            connection.execute(text("CREATE TABLE shipments (id int)"))
        with Session(engine) as db:
            build_tracer(task.name, task, app=task.app, propagate=True)("id", (db,), {}, {"id": "id"})
    finally:
        signals.task_prerun.disconnect(watching._start)
        signals.task_postrun.disconnect(watching._finish)
        engine.dispose()
    return profile


def define(app, function, name="shop.ship"):
    return app.task(function, name=name, shared=False, lazy=False, acks_late=True)


def profile_of(function):
    with Celery("worker", set_as_current=False) as worker:
        return observe(define(worker, function))


@pytest.fixture
def app():
    with Celery("shop", broker="memory://", set_as_current=False) as app:
        yield app


@pytest.fixture
def report(app, monkeypatch):
    """Return a function that runs the command on the given profiles, after one crash of `shop.ship`."""

    def run(profiles, *arguments):
        stored = {name: vars(profile) for name, profile in profiles.items()}
        system = SimpleNamespace(task_profiles=lambda: stored, count_crashes=lambda: {"shop.ship": 1})
        monkeypatch.setattr(adopt, "current_admin", lambda **_: SimpleNamespace(system=system))
        return CliRunner().invoke(adopt.adopt, arguments, catch_exceptions=False).stdout

    monkeypatch.setattr(adopt, "current_harness", lambda: Runtime.of(app))
    with closing(Harness(app, database_url="postgresql://127.0.0.1:1/unused", track=["shop.*"])):
        yield run


@pytest.mark.parametrize("is_imported", [True, False])
@pytest.mark.parametrize("function", [claims_then_works, commits_inside_a_step])
def test_several_commits_that_must_stay_are_listed_without_a_call_or_a_promise(app, report, function, is_imported):
    profiles = {"shop.ship": replace(profile_of(function), effects={"file": ["shop.py:1"]})}
    if is_imported:
        define(app, function)
    [task] = json.loads(report(profiles, "--json"))["tasks"]
    assert [it["statements"] for it in task["once"]] == [["UPDATE orders"], ["INSERT shipments"]]
    assert [it["call"] for it in task["once"]] == [None, None]
    assert (task["level"], task["options"], task["change"], task["choices"]) == ("tracked", {}, [], [])
    for printed in (json.dumps(task), report(profiles), report(profiles, "shop.ship")):
        assert TWO_WAYS in printed
        assert WARNING in printed
        assert [words for words in ("harness.once(", "atomic=False", "runs again") if words in printed] == []


@pytest.mark.parametrize("function", [claims_then_works, commits_inside_a_step])
def test_task_with_only_its_commits_in_the_way_is_offered_one_transaction(app, report, function):
    profiles = {"shop.ship": profile_of(function)}
    define(app, function)
    [task] = json.loads(report(profiles, "--json"))["tasks"]
    assert (task["level"], task["options"], task["change"]) == ("tracked", {}, [])
    assert [it["options"] for it in task["choices"]] == [{"defer_commits": "True", "retry": "()"}]
    for printed in (json.dumps(task), report(profiles, "shop.ship")):
        assert "Nothing is visible until the end, and a failure undoes every commit." in printed
        assert [words for words in (WARNING, "harness.once(", "atomic=False") if words in printed] == []
    assert TWO_WAYS not in report(profiles)


def test_rewritten_task_is_offered_one_transaction_once_it_has_run(app, report):
    define(app, commits_once)
    profile = replace(profile_of(claims_then_works), functions=[])  # an edit leaves no trace of the old source
    assert TWO_WAYS in report({"shop.ship": profile}, "shop.ship")
    profile.add(vars(profile_of(commits_once)))
    printed = report({"shop.ship": profile}, "shop.ship")
    assert TWO_WAYS not in printed
    assert "defer_commits=True" in printed


@pytest.mark.parametrize("run", [{}, {"failures": 1, "commits": 1, "max_commits": 1}], ids=["idle", "failed"])
def test_edited_task_stays_tracked_until_a_run_has_done_its_work(app, report, run):
    define(app, claims_then_works)
    profile = profile_of(claims_then_works)
    stored = vars(replace(profile, version="original:1"))
    for version in ("edited:1", profile.version):
        stored = Profile(version=version, runs=1, **run).merged_with(stored)
    printed = report({"shop.ship": Profile().add(stored)}, "shop.ship")
    assert TWO_WAYS in printed
    assert "atomic=False" not in printed


def test_moving_a_task_does_not_forget_its_several_commits():
    assert Profile(version="code:1", max_commits=2).add({"version": "code:9", "runs": 1}).has_several_commits


def test_default_report_of_many_tasks_fits_on_two_screens(app, report):
    profile = replace(profile_of(claims_then_works), logged_errors=1)
    names = [f"shop.fulfilment.tasks.ship_order_{number:03}" for number in range(200)]
    for name in names[:100]:
        define(app, claims_then_works, name)
    profiles = dict.fromkeys(names, profile)
    summary = report(profiles)
    assert sum(len(textwrap.wrap(line, 80)) or 1 for line in summary.splitlines()) <= 2 * 24
    assert "--all shows 192 more" in summary
    assert "INSERT shipments" in report(profiles, names[99])
    assert report(profiles, "--all").count("INSERT shipments") == len(names)

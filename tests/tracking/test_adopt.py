"""`harness adopt`: observations, source hints and the suggested change."""

import json
import smtplib
from functools import partial
from urllib.request import urlopen

import pytest
from celery import Celery, Task

from harness import Harness
from harness.core.errors import ConfigError
from harness.tracking import source
from harness.tracking.observer import Observation
from harness.tracking.profile import Profile
from harness.tracking.report import build_report
from tests.rigs.workers import until
from tests.tracking.shop import Shop

app = Celery("adopt", set_as_current=False)


class TenantTask(Task):
    pass


@app.task(name="credit", base=TenantTask, shared=False, acks_late=True)
def credit(db, points: int):
    db.commit()


def fetch(url):
    return urlopen(url)


def through_helper(url):
    fetch(url)


def mails():
    smtplib.SMTP("localhost")


def imports_locally(url):
    from requests import post as send

    send(url)


def locks(redis):
    with redis.lock("secret-key"):
        pass


def locks_by_hand(redis):
    redis.set("secret-key", 1, nx=True)


class Invoice:
    def settle_invoice(self, redis):
        locks(redis)


def through_method(invoice):
    invoice.settle_invoice(None)


def loops(rows):
    for row in rows:
        row.save()


def swallows(row):
    try:
        row.save()
    except KeyError:
        return


@pytest.fixture(autouse=True)
def only_this_folder(monkeypatch):
    """The scanner treats a top-level package as one application, which here would include every other test."""
    index = source._index_methods("tests")
    own = {name: [m for m in methods if m.__module__.startswith(__package__)] for name, methods in index.items()}
    monkeypatch.setattr(source, "_index_methods", lambda package: own)
    source._scan.cache_clear()


def records_failure(row):
    try:
        row.check()
    except KeyError:
        row.save()
        raise


def harmless(user, values):
    user.unblock_user(user.wall_clock())
    for value in values:
        values.update(value)
    harmless(user, [])


@pytest.mark.parametrize(
    ("function", "concerns"),
    [
        (through_helper, ["network"]),
        (mails, ["network"]),
        (imports_locally, ["network"]),
        (locks, ["lock"]),
        (locks_by_hand, ["lock"]),
        (through_method, ["lock"]),
        (loops, ["write_in_loop"]),
        (swallows, ["swallowed_error"]),
        (records_failure, ["write_then_raise"]),
        (harmless, []),
    ],
)
def test_source_reveals_concerns(function, concerns):
    report = build_report(app.task(function, shared=False, lazy=False, autoretry_for=(OSError,)), None)
    assert list(report.concerns) == concerns
    assert report.status == ("review" if concerns else "unobserved")
    assert "secret-key" not in repr(report)


def test_task_that_sends_through_another_app_needs_review():
    shared = Celery("worker", set_as_current=False).task(harmless, shared=False, lazy=False)
    assert list(build_report(shared, Profile(runs=1, sends=1)).concerns) == ["other_app"]


def test_suggested_change_defines_a_job_with_the_original_base():
    report = build_report(app.tasks["credit"], Profile(runs=3, commits=3, max_commits=1))
    assert report.status == "ready"
    added = [line[1:] for line in report.change if line.startswith("+")]
    scope = {"app": Celery("promoted", set_as_current=False), "TenantTask": TenantTask, "__name__": __name__}
    scope["app"].task = partial(scope["app"].task, shared=False)  # keeps the job out of other tests' apps
    exec("\n".join([*added, "def credit(points: int): ..."]), scope)
    job = scope["app"].tasks["credit"]
    assert isinstance(job, TenantTask)
    assert (job.is_job, job.refusal, job.defer_commits) == (True, None, True)


@pytest.mark.parametrize(
    ("statement", "commits"),
    [
        ("/* view */ update t set a = 1", 1),
        ("WITH gone AS (DELETE FROM t RETURNING *) SELECT 1", 1),
        ("WITH a AS (SELECT 1) SELECT * FROM t FOR UPDATE NOWAIT", 0),
        ("INSERT INTO django_celery_results_taskresult VALUES (1)", 0),
    ],
)
def test_only_application_writes_count_as_commits(statement, commits):
    observation = Observation(None)
    observation.executed(object(), "db", statement, autocommit=True)
    assert observation.finish(failed=False).commits == commits


def test_track_rejects_a_bare_string():
    harness = Harness(Celery("shop", set_as_current=False), database_url="postgresql://", track="*")
    with pytest.raises(ConfigError, match="list of task name patterns"):
        _ = harness.settings


def test_command_reports_what_the_worker_observed(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as shop:
        shop.environment["WITH_DJANGO"] = "1"
        worker = shop.start()
        results = [
            shop.send("a", "write", "write", "send", task="late"),
            shop.send("b", "write", "raise", task="late"),
            shop.send("c", task="django"),
        ]
        until(lambda: all(result.ready() for result in results))
        worker.terminate()
        until(lambda: not worker.alive, 60)

        observed = {it["task"]: it["observed"] for it in json.loads(shop.command("adopt", "--json").stdout)["tasks"]}
        assert observed.keys() == {"auto", "custom", "django", "early", "late", "requeued"}
        late = {"runs": 2, "commits": 3, "max_commits": 2, "failures_after_commit": 1, "sent_tasks": ["early"]}
        assert {name: observed["late"][name] for name in late} == late
        django = {"failures": 0, "commits": 2, "swallowed_errors": 1, "databases": ["django:default", "django:replica"]}
        assert {name: observed["django"][name] for name in django} == django
        assert observed["auto"] is None

        text = shop.command("adopt", "lat*").stdout
        assert "1 failure, 1 after committing a write" in text
        assert "This report cannot see" in text
        assert shop.command("adopt", "missing").returncode == 3

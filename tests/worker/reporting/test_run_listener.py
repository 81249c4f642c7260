"""A worker tells its run listeners once about each finished run of a tracked task or job."""

import json
import time
from collections import defaultdict

import pytest
from celery import Celery

from harness import Harness
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path, app="tests.worker.reporting.listening_app") as made:
        (tmp_path / "runs").touch()
        harness = Harness(made.client, database_url=database, track=["*"], sentry=False)
        yield made
        harness.close()


def read_runs(shop):
    runs = defaultdict(list)
    for line in (shop.folder / "runs").read_text().split("\n")[:-1]:
        run = json.loads(line)
        runs[run["id"]].append(run)
    return runs


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_each_run_is_reported_once_with_its_outcome(shop, pool):
    cases = {
        "fine": ("early", [], ["completed"]),
        "late": ("late", [], ["completed"]),
        "raises": ("early", ["raise"], ["failed"]),
        "raises-late": ("late", ["raise"], ["failed"]),
        "retries": ("auto", ["raise"], ["retried", "failed"]),
        "swallows": ("late", ["log_isolated"], ["swallowed"]),
        "ignores": ("early", ["ignore"], ["ignored"]),
        "requeues": ("late", ["requeue_once"], ["requeued", "completed"]),
        "rejects": ("late", ["reject"], ["failed"]),
        "job": ("job", [], ["completed"]),
        "job-raises": ("job", ["raise"], ["retried", "failed"]),
        "job-permanent": ("job", ["permanent"], ["failed"]),
    }
    if pool == "prefork":
        cases["dies"] = ("early", ["kill"], ["failed"])
        cases["job-dies"] = ("job", ["kill"], ["retried", "failed"])
    for task_id, (task, steps, _) in cases.items():
        shop.send(task_id, *steps, task=task)
    shop.send("job", task="job")  # a duplicate is not a run
    shop.send("untracked", task="untracked")
    shop.send("expires", expires=0.001)
    expected = {task_id: outcomes for task_id, (*_, outcomes) in cases.items()} | {"expires": ["expired"]}
    shop.start(pool, harness_track_swallowed=["late"])
    until(lambda: all(len(read_runs(shop)[task_id]) >= len(each) for task_id, each in expected.items()), 120)
    runs = read_runs(shop)
    assert {name: sorted(run["outcome"] for run in each) for name, each in runs.items()} == {
        name: sorted(outcomes) for name, outcomes in expected.items()
    }
    for task_id in ("retries", "job-raises"):
        assert {run["outcome"]: run["attempt"] for run in runs[task_id]} == {"retried": 1, "failed": 2}
    assert runs["expires"][0]["started"] is None


def test_run_describes_its_message_and_times(shop):
    before = time.time()
    options = {"parent_id": "parent", "root_id": "root", "tenant": "acme"}
    shop.send("tracked", "progress", kwargs={"order": 7}, **options)
    shop.send("job", "step", task="job", **options)
    shop.send("delayed", countdown=3)
    headers = shop.client.send_task("headers", task_id="headers")
    with Celery(broker=shop.broker, set_as_current=False) as plain:
        plain.send_task("early", task_id="unstamped", queue="jobs")
    bundled = [shop.send(f"bundled-{number}", task="job").id for number in range(60)]
    shop.start()
    until(lambda: len(read_runs(shop)) == 65, 120)
    runs = {task_id: run for task_id, [run] in read_runs(shop).items()}
    for run in (runs["tracked"], runs["job"]):
        assert (run["queue"], run["parent"], run["root"], run["tenant"]) == ("jobs", "parent", "root", "acme")
    assert [runs["tracked"][name] for name in ("args", "kwargs", "result")] == [["progress"], {"order": 7}, "1"]
    assert [runs["job"][name] for name in ("args", "result", "is_job")] == [["step"], "'done'", True]
    for run in map(runs.get, ["tracked", *bundled]):
        assert before <= run["sent"] < run["started"] < run["finished"] < time.time()
        assert run["wait"] == pytest.approx(run["started"] - run["sent"])
    delayed = runs["delayed"]
    assert delayed["wait"] <= delayed["started"] - before - 3
    assert (runs["unstamped"]["sent"], runs["unstamped"]["wait"]) == (None, None)
    assert "harness_queued_at" not in (headers.get(timeout=60) or {})


@pytest.mark.parametrize("transport", ["redis", "harness"])
def test_wait_of_a_delayed_run_starts_when_it_is_due(transport, redis_url, database, tmp_path):
    broker = redis_url if transport == "redis" else "harness://"
    with Shop(broker, database, tmp_path, app="tests.worker.reporting.listening_app") as shop:
        (tmp_path / "runs").touch()
        shop.client.conf.harness_track = ["*"]
        harness = shop.harness or Harness(shop.client, database_url=database, sentry=False)
        shop.start()
        before = time.time()
        shop.send("tracked", countdown=2)
        shop.send("job", task="job", countdown=2)
        call = "core.enqueue(service => 'shop', task => 'job', queue => 'jobs', job_id => 'sql', delay => '2 s')"
        shop.state.sql(f"SELECT {call}")
        shop.send("retried", "raise", task="job")
        shop.send("at-once")
        until(lambda: sum(map(len, read_runs(shop).values())) == 6, 120)
        harness.close()
    runs = read_runs(shop)
    for [run] in map(runs.get, ("tracked", "job", "sql")):
        assert 0 <= run["wait"] <= max(0, run["started"] - before - 1.99)
    first, second = sorted(runs["retried"], key=lambda run: run["attempt"])
    assert 0 <= second["wait"] < second["started"] - first["started"]
    assert 0 < runs["at-once"][0]["wait"] < runs["at-once"][0]["started"] - before

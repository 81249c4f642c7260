"""What a tracked task says with `update_state()` and `retry()` reaches dead letters, reports and alerts."""

import json

import pytest

from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from harness.ops.alerts.alerter import evaluate
from tests.features.history.shop import RecordingShop
from tests.features.tracking.shop import APP
from tests.rigs.workers import until


@pytest.fixture
def shop(request, redis_url, database, tmp_path):
    broker = getattr(request, "param", "redis")
    with RecordingShop(redis_url if broker == "redis" else broker, database, tmp_path) as made:
        made.app = APP
        yield made


def list_running(shop):
    return [
        run for (running,) in shop.state.sql("SELECT status -> 'running' FROM core.workers") for run in running or ()
    ]


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_stated_failure_is_an_expected_error(shop, pool):
    shop.start(pool, harness_history="ids")
    shop.send("recovered", "state_failure", "progress", "ignore")
    shop.send("other", "state_other", "ignore")
    failing = ["custom", "early", "late"]
    for task in failing:
        shop.send(task, "state_failure", "ignore", task=task)
    outcomes = {run.job_id: (run.outcome, run.error_type, run.error) for run in shop.runs(5)}
    ignored = dict.fromkeys(("recovered", "other"), ("ignored", None, None))
    assert outcomes == ignored | dict.fromkeys(failing, ("failed", "KeyError", None))
    for task in failing:
        letter = shop.dead_letter(task)
        assert (letter.reason, letter.error_type, letter.error_message) == ("exhausted", "KeyError", "no\nstock")
    assert len(shop.state.letters()) == 3
    assert ["Task.update_state"] in shop.events()["custom"]
    evaluate(shop.harness, thorough=False)
    assert shop.state.sql("SELECT FROM core.alerts WHERE starts_with(subject, 'cause')") == []

    if pool != "solo":  # which reports nothing while a task runs
        shop.send("long", "progress", "wait")
        until(lambda: any(run["progressed"] > run["started"] for run in list_running(shop)), 60)
        shop.release("long")


@pytest.mark.parametrize("shop", ["redis", "harness://"], indirect=True)
def test_retries_open_the_alert(shop):
    shop.start(harness_history="ids", harness_alert_retrying=5)
    for number in range(6):
        shop.send(f"t{number}", "retry_later")
    assert {run.error_type for run in shop.runs(6, outcome="retried")} == {f"{APP}.Unpicklable"}
    until(lambda: shop.state.sql("SELECT FROM core.alerts WHERE subject = 'retrying:early' AND count = 6"), 120)


def test_backlog_is_dropped_by_a_pause_and_a_cancellation(shop):
    Admin(shop.harness, Identity.superuser("ann")).pausing.pause("job", "early", "flood")
    shop.start()
    for number in range(3):
        shop.send(f"t{number}")
    until(lambda: len(shop.state.sql("SELECT FROM core.inbox")) == 3, 60)
    cancel = ("inbox", "cancel", "--task", "early", "--note", "flood")
    done = json.loads(shop.command(*cancel, "--expect", 3, "--json").stdout)
    assert sorted(done["cancelled"]) == ["t0", "t1", "t2"]
    assert [letter.reason for letter in shop.state.letters()] == ["revoked"] * 3
    assert shop.state.sql("SELECT FROM core.inbox") == []

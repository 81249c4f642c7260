"""An error that a tracked task lists in `throws` leaves a dead letter, but needs no attention."""

import json
from types import SimpleNamespace

import pytest
from celery.exceptions import TimeLimitExceeded

from harness.ops.alerts.expected import _is_declared
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as made:
        yield made


def list_alerts(shop):
    query = "SELECT title FROM core.alerts WHERE closed_at IS NULL AND starts_with(subject, 'cause')"
    return sorted(row.title.partition(":")[0] for row in shop.state.sql(query))


@pytest.mark.parametrize(("severity", "opened"), [({}, ["early"]), ({"expected": "normal"}, ["early", "sells"])])
def test_expected_error_alerts_only_on_request(shop, severity, opened):
    worker = shop.start(harness_alert_severity=severity)
    shop.send("sold-out", "raise", task="sells")
    assert shop.dead_letter("sold-out").reason == "exhausted"
    worker.wait_for_log("INFO/MainProcess] dead job_id=sold-out")
    shop.send("broken", "raise")
    until(lambda: "early" in list_alerts(shop), 60)
    assert list_alerts(shop) == opened
    causes = json.loads(shop.command("dead-letters", "causes", "--json").stdout)
    assert {cause["task"]: cause["is_expected"] for cause in causes} == {"sells": True, "early": False}


def test_metrics_tell_expected_errors_apart(shop):
    def scrape():
        samples = (line.rpartition(" ") for line in shop.command("metrics").stdout.splitlines())
        return {name: float(value) for name, _, value in samples if name.startswith("harness_dead_letters_")}

    shop.start()
    for number in range(2):
        shop.send(f"sold-out-{number}", "raise", task="sells")
    until(lambda: len(shop.state.letters()) == 2, 60)
    [(name, count)] = [(name, count) for name, count in scrape().items() if count]
    assert (name.partition("{")[0], "sells" in name, count) == ("harness_dead_letters_expected", True, 2)
    shop.send("broken", "raise")
    shop.dead_letter("broken")
    found = {name.partition("{")[0]: count for name, count in scrape().items() if count}
    assert found.keys() == {"harness_dead_letters_expected", "harness_dead_letters_oldest_age_seconds"}
    assert found["harness_dead_letters_expected"] == 2


def test_crash_is_never_expected(shop):
    shop.start(harness_track_close_expected=True)
    shop.send("killed", "kill", task="sells")
    assert shop.dead_letter("killed").reason == "crashed"
    until(lambda: list_alerts(shop) == ["sells"], 60)


def test_hard_time_limit_is_not_expected_as_a_subclass(shop):
    shop.start()
    shop.send("slow", "wait", task="sells", time_limit=1)
    assert shop.dead_letter("slow").reason == "timed_out"
    until(lambda: list_alerts(shop) == ["sells"], 60)


def test_hard_time_limit_that_the_pool_reports_is_expected_only_by_name():
    """A worker records the class's full name if the error reaches `on_failure`, which a test cannot arrange."""
    cause = SimpleNamespace(reason="timed_out", error_type="billiard.exceptions.TimeLimitExceeded")
    assert not _is_declared(cause, (Exception,))
    assert _is_declared(cause, (TimeLimitExceeded,))


def test_stated_failure_does_not_hide_a_raised_error_of_its_class(shop):
    shop.start()
    shop.send("broken", "raise_key_error")
    shop.dead_letter("broken")
    shop.send("stated", "state_failure", "ignore")
    shop.dead_letter("stated")
    causes = json.loads(shop.command("dead-letters", "causes", "--json").stdout)
    assert sorted((cause["error_type"], cause["is_expected"]) for cause in causes) == [
        ("KeyError", False),
        ("KeyError", True),
    ]


def test_periodic_run_that_ends_as_expected_is_not_missed(shop):
    tasks = {"broken": "early", "sold-out": "sells"}
    schedule = {name: {"task": task, "schedule": 3600} for name, task in tasks.items()}
    shop.start(beat_schedule=schedule, concurrency=1)
    until(lambda: len(shop.state.sql("SELECT FROM core.schedule_entries")) == 2, 60)
    for name, task in tasks.items():
        shop.send(name, "raise", task=task, headers={"periodic_task_name": name})
    query = "SELECT name FROM core.schedule_entries WHERE succeeded_at IS NOT NULL"
    assert until(lambda: [row.name for row in shop.state.sql(query)], 60) == ["sold-out"]


def test_expected_errors_can_be_closed_at_once_and_then_expire(shop):
    shop.start(harness_track_close_expected=True)
    for _ in range(2):
        shop.send("sold-out", "raise", task="sells")
    shop.send("broken", "raise")
    until(lambda: len(shop.state.letters()) == 3, 60)
    assert sorted(letter.status for letter in shop.state.letters()) == ["discarded", "discarded", "pending_review"]
    shop.state.sql("UPDATE core.dead_letters SET resolved_at = resolved_at - interval '10 years'")
    assert shop.command("prune").returncode == 0
    assert [letter.job_id for letter in shop.state.letters()] == ["broken"]

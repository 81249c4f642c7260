"""A deliberate cancellation keeps its dead letter, but pages nobody."""

import logging

import pytest

from harness.failures.failure import Reason
from harness.ops.access.identity import Permission
from harness.ops.metrics.collector import ServiceMetrics, exposition
from tests.ops.alerts.alerting import open_alerts
from tests.ops.console.conftest import console, start  # noqa: F401
from tests.rigs.dead_letters import SERVICE


@pytest.fixture
def cancelled(console, place):  # noqa: F811
    place.wait("export-1")
    assert console.harness.cancel("export-1", reason="the user closed the tab") == "cancelled"
    assert place.run("SELECT reason, status FROM core.dead_letters") == [("revoked", "pending_review")]
    return console


@pytest.mark.parametrize(
    ("severity", "expected"), [({}, 0), ({"pay": "urgent"}, 0), ({"revoked": "normal"}, 1), ({"revoked": "off"}, 0)]
)
def test_cancellation_alerts_only_if_its_reason_has_a_severity(cancelled, place, severity, expected):
    assert len(open_alerts(place, alert_severity=severity)) == expected


def test_failure_of_the_same_task_still_alerts(cancelled, place):
    place.dead("export-2")
    assert [*open_alerts(place).values()] == [1]


@pytest.mark.parametrize("clearance", [{}, {"clearance": 0}])
def test_cancellation_is_no_problem_on_the_overview(cancelled, place, clearance):
    open_alerts(place)
    page = cancelled.client(*Permission, **clearance).get("/").text
    for text in ('aria-label="Problems"', "Muted causes", "New dead letters"):
        assert text not in page


def test_cause_of_cancelled_jobs_is_listed_as_cancelled(cancelled, place):
    open_alerts(place)
    client = cancelled.client(*Permission)
    [cause] = client.get("/api/v1/causes").json()
    assert cause["state"] == "cancelled"
    assert "stopped on purpose" in client.get(f"/causes/{cause['id']}").text


def test_old_cancellation_does_not_age_the_dead_letter_metric(cancelled, place):
    place.run("UPDATE core.dead_letters SET created_at = now() - interval '3 days'")
    lines = exposition(ServiceMetrics(cancelled.harness)).decode().splitlines()
    assert f'harness_dead_letters_oldest_age_seconds{{service="{SERVICE}"}} 0.0' in lines


def test_replay_sweep_leaves_a_cancelled_job_alone(cancelled, place):
    with place.database.begin() as session:
        which = (session, SERVICE, "pay", f"{SERVICE}/pay")
        assert place.store.dead_letters.pending_ids(*which) == []
        assert len(place.store.dead_letters.pending_ids(*which, Reason.revoked)) == 1


def test_cancellation_logs_no_error(console, place, caplog):  # noqa: F811
    place.wait("export-1")
    console.harness.cancel("export-1", reason="the user closed the tab")
    assert [record.levelno for record in caplog.records if record.name == "harness.events"] == [logging.WARNING]

"""An error that its task lists in `throws` has the severity `expected`."""

import pytest

from harness.core.text import class_name
from harness.ops.alerts.alerter import evaluate
from harness.ops.checks.run import diagnose
from tests.ops.alerts.alerting import make  # noqa: F401


class Declined(LookupError): ...


def pay() -> None: ...


def open_severities(place, harness):
    evaluate(harness)
    return [row[0] for row in place.run("SELECT severity FROM core.alerts WHERE closed_at IS NULL")]


@pytest.mark.parametrize("is_job", [True, False])
@pytest.mark.parametrize(
    ("error", "severity", "opened"),
    [
        (Declined, {"expected": "off", "pay": "urgent"}, []),
        (Declined, {"expected": "normal"}, ["normal"]),
        (Declined, {"expected": "normal", "pay": "off"}, []),
        (Declined, {}, ["urgent"]),
        (ValueError, {"expected": "off"}, ["urgent"]),
    ],
)
def test_only_a_declared_error_has_the_severity(place, make, is_job, error, severity, opened):  # noqa: F811
    harness = make(alert_severity=severity)
    (harness.job if is_job else harness.app.task)(name="pay", shared=False, throws=(LookupError,))(pay)
    place.dead("a", error=class_name(error))
    assert open_severities(place, harness) == opened


def test_watch_that_lacks_the_task_follows_one_that_has_it(place, make):  # noqa: F811
    knows, lacks = (make(alert_severity={"expected": "off"}) for _ in range(2))
    knows.app.task(name="pay", shared=False, throws=(Declined,))(pay)
    place.dead("a", error=class_name(Declined))
    assert open_severities(place, knows) == open_severities(place, lacks) == []


@pytest.mark.parametrize(("severity", "is_suggested"), [({}, True), ({"expected": "urgent"}, False)])
def test_check_suggests_turning_them_off(make, severity, is_suggested):  # noqa: F811
    harness = make({"type": "webhook", "url": "http://127.0.0.1:1/"}, alert_severity=severity)
    harness.job(name="pay", shared=False, throws=(Declined,))(pay)
    [finding] = [each for each in diagnose(harness, None, ()) if each.name == "alerts"]
    assert (finding.verdict, '{"expected": "off"}' in finding.what) == ("ok", is_suggested)

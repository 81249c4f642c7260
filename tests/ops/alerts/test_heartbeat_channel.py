"""A heartbeat channel is requested after each healthy pass, and falls silent when alerts cannot work."""

import logging
import threading
from contextlib import closing

import pytest
from celery import Celery

from harness import Harness
from harness.db.errors import DatabaseUnavailable
from harness.ops.alerts import alerter, stand_in
from harness.ops.alerts.alerter import watch_alerts
from tests.ops.alerts.alerting import later, make, webhook  # noqa: F401
from tests.ops.cli.conftest import Shell
from tests.rigs.alert_receivers import Receiver

CHANNEL = {"type": "heartbeat", "url": "$HEARTBEAT_URL"}
PATH = "/ping/a-secret-token"


@pytest.fixture
def monitor(monkeypatch):
    monkeypatch.setattr(alerter, "EVALUATE_EVERY", 0.0)
    with Receiver() as receiver:
        monkeypatch.setenv("HEARTBEAT_URL", receiver.url + PATH)
        yield receiver


def test_each_pass_requests_the_url_and_no_alert_is_sent_to_it(place, make, monitor, caplog):  # noqa: F811
    harness = make(CHANNEL)
    place.dead("a")
    with caplog.at_level(logging.INFO):
        assert [watch_alerts(harness, 30) for _ in range(2)] == 2 * [{"sent": 0, "failed": 0}]
    assert [(each.method, each.path, each.body) for each in monitor.requests] == 2 * [("GET", PATH, b"")]
    assert "a-secret-token" not in caplog.text


def test_failing_monitor_is_logged_without_its_url(make, monitor, caplog):  # noqa: F811
    monitor.answers = [(404, {}, b"no check a-secret-token")]
    watch_alerts(make(CHANNEL), 30)
    assert "heartbeat not sent to heartbeat: HTTP 404 no check ***" in caplog.text


def test_no_request_without_postgresql(monitor):
    app = Celery("billing", broker="memory://", set_as_current=False)
    harness = Harness(app, database_url="postgresql://nobody@127.0.0.1:1/none", alerts=[CHANNEL])
    with closing(harness), pytest.raises(DatabaseUnavailable):
        watch_alerts(harness, 30)
    assert monitor.requests == []


def test_no_request_while_another_channel_keeps_failing(place, make, monitor):  # noqa: F811
    with Receiver(lambda _: 503) as hook:
        harness = make(CHANNEL, webhook(hook))
        place.dead("a")
        watch_alerts(harness, 30)
        later(place, 600)
        watch_alerts(harness, 30)
        assert len(monitor.requests) == 1
        hook.answer = lambda _: 200
        later(place, 600)
        watch_alerts(harness, 30)
        assert len(monitor.requests) == 2


def test_no_request_from_a_stand_in_that_cannot_deliver_a_notification(place, make, monitor):  # noqa: F811
    harness = make(CHANNEL, {"type": "webhook", "url": "$ONLY_WORKERS_HAVE_THIS"})
    usable = harness.settings.alerts[:1]
    place.dead("a")
    watch_alerts(harness, 30, usable)
    later(place, 600)
    watch_alerts(harness, 30, usable)
    assert len(monitor.requests) == 1


def test_process_that_has_only_the_heartbeat_does_not_stand_in(make, monitor, monkeypatch):  # noqa: F811
    started = []
    monkeypatch.setattr(stand_in, "start_routines", lambda *arguments: started.append(arguments[-1]))
    stand_in.start_stand_in(make(CHANNEL), threading.Event(), "beat")
    stand_in.start_stand_in(make(CHANNEL, webhook(monitor)), threading.Event(), "console")
    assert started == ["console"]


def test_command_tests_the_channel(place, monitor):
    with closing(Shell(place.url, alerts=[CHANNEL])) as shell:
        assert shell("alerts", "test", "heartbeat").stdout == "sent to heartbeat\n"
    assert [each.path for each in monitor.requests] == [PATH]

"""Each cause opens one alert, which reaches every channel despite outages and crashes."""

from __future__ import annotations

import os
import signal
import threading
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from celery import Celery
from standardwebhooks import Webhook

from harness.app import Harness
from harness.core import failpoints as hooks
from harness.core.errors import ConfigError
from harness.db.errors import DatabaseUnavailable
from harness.failures.failure import Reason
from harness.maintenance.replay import discard_many
from harness.ops.alerts import alerter as alerts
from harness.ops.alerts import channels
from harness.ops.alerts.alerter import deliver, evaluate, watch_alerts
from harness.ops.alerts.queries import CLOSED, OPENED, Alerts
from harness.ops.audit.seals import seal
from harness.outcomes.outcome import Events
from harness.store.monitoring.heartbeats import RELAY
from tests.ops.alerts.alerting import OLD_SECRET, SECRET, Make, better_stack, later, make, run, webhook
from tests.project.docs.pages import DOCS, blocks
from tests.rigs.alert_receivers import Answer, BetterStack, Receiver
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.workers import until

__all__ = ["make"]


def events(receiver: Receiver) -> list[tuple[str, int]]:
    return [(request.json["type"], request.json["data"]["count"]) for request in receiver.requests]


def close_all(place: Place) -> None:
    open_ = [row[0] for row in place.run("SELECT id FROM core.dead_letters WHERE resolved_at IS NULL")]
    discard_many(place.database, place.store, SERVICE, open_, "ann", Events(), "no need")


def test_channel_settings_are_validated() -> None:
    """The documented settings are accepted. Literal secrets are rejected without being echoed."""
    given: dict[str, Any] = {}
    for block in blocks(DOCS / "howto" / "alerts.md"):
        if block.title == "celeryconfig.py":
            exec(block.text, given)
    named = {name.removeprefix("harness_"): value for name, value in given.items() if name.startswith("harness_")}

    def settings(**more: Any) -> Any:
        app = Celery(SERVICE, set_as_current=False)
        return Harness(app, database_url="postgresql://nobody@127.0.0.1:1/none", **named | more).settings

    assert [channel.label for channel in settings().alerts] == ["betterstack", "webhook", "chat"]
    quiet = settings().alert_quiet
    assert [quiet.cover(datetime(2026, 1, 1, hour, tzinfo=UTC)) for hour in (5, 6, 20, 21)] == [
        True,
        False,
        False,
        True,
    ]
    hook = {"type": "webhook", "url": "https://example.com"}
    for alerts_, expected_text in (
        ([{"type": "betterstack", "token": "a-secret", "email": "a@example.com"}], "give the variable's name"),
        ([{"type": "apprise", "url": "slack://a-secret"}], "give the variable's name"),
        ([{"type": "webhook"}], "needs url"),
        ([{"type": "webhok", "url": "a-secret"}], "'webhook', 'betterstack' or 'apprise'"),
        ([hook, hook], "two channels are called webhook"),
    ):
        with pytest.raises(ConfigError, match=expected_text) as refused:
            settings(alerts=alerts_)
        assert "a-secret" not in str(refused.value)
    with pytest.raises(ConfigError, match="not a time zone"):
        settings(alert_quiet={"start": "22:00", "end": "07:00", "zone": "Mars"})


@pytest.mark.slow
def test_storm_is_one_alert_that_is_updated_and_closed(place: Place, make: Make) -> None:
    with Receiver() as hook, BetterStack() as stack:
        harness = make(webhook(hook), better_stack(stack), console_url="https://console.example.com/")
        place.dead("job-0")
        assert watch_alerts(harness, timeout=30) == {"sent": 2, "failed": 0}
        columns = """service, consumer, task, body, headers, properties, queue, reason, attempts, error_type,
            error_message, traceback, fingerprint, failures"""
        place.run(
            f"INSERT INTO core.dead_letters (job_id, {columns}) "
            f"SELECT 'job-' || n, {columns} FROM core.dead_letters, generate_series(1, 999) n"
        )
        assert run(harness) == {"sent": 0, "failed": 0}, "at most one update a minute"
        later(place, 61)
        assert run(harness) == {"sent": 1, "failed": 0}
        assert run(harness) == {"sent": 0, "failed": 0}
        place.run(
            "UPDATE core.dead_letters SET status = 'discarded', reviewer = 'ann', discard_reason = 'no need', "
            "resolved_at = now()"
        )
        assert run(harness) == {"sent": 2, "failed": 0}
        assert events(hook) == [("alert.opened", 1), ("alert.updated", 1_000), ("alert.closed", 0)]
        assert (len(stack.incidents), stack.open) == (1, 0)
        place.dead("another")
        assert run(harness) == {"sent": 2, "failed": 0}
        assert (len(stack.incidents), stack.open) == (2, 1), "it has opened again"
        data = hook.requests[0].json["data"]
        assert data["url"].startswith("https://console.example.com/causes/")
        assert "Each of its attempts failed" in data["text"]
        assert "no answer" not in hook.requests[0].body.decode(), "an error's text may quote the payload"
        assert len({request.headers["webhook-id"] for request in hook.requests}) == 4
        assert len({request.json["data"]["alert"] for request in hook.requests}) == 2


def test_signatures_follow_standard_webhooks(place: Place, make: Make) -> None:
    with Receiver() as hook:
        harness = make(webhook(hook))
        place.dead("a")
        run(harness)
        [request] = hook.requests
        for secret in (SECRET, OLD_SECRET):
            assert Webhook(secret).verify(request.body, request.headers)["type"] == "alert.opened"


@pytest.mark.parametrize(
    ("answer", "expected_text", "pause"),
    [
        (500, "HTTP 500", 5),
        (409, "HTTP 409", 5),
        ((429, {"retry-after": "900"}, b"slow down"), "slow down", 900),
        ((503, {"retry-after": "Fri, 31 Dec 2100 00:00:00 GMT"}, b""), "HTTP 503", 3600),
        ((302, {"location": "http://127.0.0.1:1/"}, b""), "HTTP 302", 5),
        ("garbage", "ProtocolError", 5),
        ("nothing", "ProtocolError", 5),
        ("slow", "Timeout", 5),
    ],
)
def test_failed_delivery_is_retried_with_the_same_key(
    place: Place, make: Make, monkeypatch: pytest.MonkeyPatch, answer: Answer, expected_text: str, pause: float
) -> None:
    with Receiver(answers=[answer]) as hook:
        harness = make(webhook(hook))
        place.dead("a")
        began = time.monotonic()
        with monkeypatch.context() as patch:
            if answer == "slow":
                patch.setattr(channels, "IO_TIMEOUT", 0.3)
            assert run(harness) == {"sent": 0, "failed": 1}
        [[error, left]] = place.run(
            "SELECT error, extract(epoch FROM next_at - now())::float8 FROM core.alert_deliveries"
        )
        assert expected_text in error
        assert pause - (time.monotonic() - began) < left <= 2 * pause
        assert run(harness) == {"sent": 0, "failed": 0}, "the retry is not due yet"
        later(place, left + 1)
        assert run(harness) == {"sent": 1, "failed": 0}
        first, second = hook.requests
        assert (first.headers["webhook-id"], first.body) == (second.headers["webhook-id"], second.body)


@pytest.mark.slow
def test_channel_that_is_down_for_an_hour_loses_nothing(place: Place, make: Make) -> None:
    with Receiver(answer=lambda _: 503) as hook, Receiver() as other:
        harness = make(webhook(hook, name="down"), webhook(other, name="up"))
        for number, reason in enumerate((Reason.exhausted, Reason.permanent, Reason.crashed)):
            place.dead(f"job-{number}", reason=reason)
        assert run(harness) == {"sent": 3, "failed": 1}, "one attempt shows that it is down"
        close_all(place)
        for _ in range(12):
            later(place, 300)
            run(harness)
        assert len(events(other)) == 6
        with harness.database.begin() as session:
            [undelivered] = harness.store.get(Alerts).undelivered(session, SERVICE)
            assert (undelivered.channel, "HTTP 503" in undelivered.error) == ("down", True)
        hook.answer = lambda _: 202
        hook.requests.clear()
        for _ in range(3):
            later(place, 600)
            run(harness)
        assert sorted(event for event, _ in events(hook)) == ["alert.closed"] * 3 + ["alert.opened"] * 3
        assert len({request.headers["webhook-id"] for request in hook.requests}) == 6


STEPS = [
    f"{when}{name}{then}"
    for name in ("alerts", "alerts_lease", "alerts_sent")
    for when, then in (("before ", ""), ("", " written"), ("", " committed"))
]


@pytest.mark.process
@pytest.mark.parametrize("point", STEPS)
def test_crash_at_any_step_neither_loses_nor_duplicates_alerts(place: Place, make: Make, point: str) -> None:
    with Receiver() as hook, BetterStack() as stack:
        place.dead("a")
        if (child := os.fork()) == 0:

            def die(passed: str, _: str) -> None:
                if passed == point:
                    os.kill(os.getpid(), signal.SIGKILL)

            try:
                hooks.watcher = die
                run(make(webhook(hook), better_stack(stack)))
            finally:
                os._exit(0)
        assert os.waitpid(child, 0)[1] == signal.SIGKILL
        harness = make(webhook(hook), better_stack(stack))
        for _ in range(3):
            run(harness)
            later(place, 61)
        assert place.one("SELECT count(*) FROM core.alert_deliveries WHERE sent_at IS NULL") == 0
        assert len(stack.incidents) == 1
        assert {event for event, _ in events(hook)} == {"alert.opened"}
        assert len({request.headers["webhook-id"] for request in hook.requests}) == 1


def test_better_stack_is_searched_before_a_post_is_repeated(place: Place, make: Make) -> None:
    with BetterStack() as stack:
        harness = make(better_stack(stack))
        place.dead("a")
        act = stack.act

        def lose(request: Any) -> Answer:
            act(request)
            return "nothing"  # the incident is created but the response is lost

        stack.answer = lose
        assert run(harness) == {"sent": 0, "failed": 1}
        stack.answer = act
        later(place, 60)
        assert run(harness) == {"sent": 1, "failed": 0}
        assert len(stack.incidents) == 1
        stack.incidents[0]["attributes"]["resolved_at"] = "by a person"
        close_all(place)
        assert run(harness) == {"sent": 1, "failed": 0}, "409: it is resolved already"


def test_slow_channel_holds_up_no_other(place: Place, make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "IO_TIMEOUT", 60.0)
    released = threading.Event()
    with Receiver(answer=lambda _: released.wait(60) and 200) as slow, Receiver() as hook:
        harness = make(webhook(slow, name="slow"), webhook(hook))
        place.dead("a")
        evaluate(harness)
        deliver(harness, timeout=0.2)
        place.dead("b", reason=Reason.permanent)
        evaluate(harness)
        until(lambda: deliver(harness, timeout=0.2) and slow.requests and len(hook.requests) == 2)
        assert len(slow.requests) == 1
        released.set()
        deliver(harness, timeout=30)


def test_mutes_quiet_hours_and_severity_suppress_notifications(place: Place, make: Make) -> None:
    now = datetime.now(UTC)
    quiet = {"start": (now - timedelta(hours=1)).time(), "end": (now + timedelta(hours=1)).time()}
    severity = {"expired": "off", "exhausted": "normal"}
    with Receiver() as hook:
        harness = make(webhook(hook), alert_quiet=quiet, alert_severity=severity)
        place.dead("a", reason=Reason.expired)
        place.dead("b", reason=Reason.exhausted)
        place.dead("c", reason=Reason.permanent)
        run(harness)
        assert [request.json["data"]["severity"] for request in hook.requests] == ["urgent"]
        with harness.database.begin() as session:
            harness.store.get(Alerts).mute(session, SERVICE, "", "ann", "maintenance", 3600)
        place.dead("d", reason=Reason.crashed)
        assert run(harness) == {"sent": 0, "failed": 0}
        with harness.database.begin() as session:
            harness.store.get(Alerts).mute(session, SERVICE, "", "ann", "done", 0)
        assert run(harness) == {"sent": 1, "failed": 0}, "the notification is sent after the mute ends"
        morning = make(webhook(hook), alert_severity=severity)
        assert run(morning) == {"sent": 1, "failed": 0}


def test_silent_relay_old_job_and_blocked_key_open_alerts(place: Place, make: Make) -> None:
    with Receiver() as hook:
        harness = make(webhook(hook))
        with harness.database.begin() as session:
            harness.store.heartbeats.touch(session, SERVICE, RELAY, "host")
        letter_id = place.dead("a", ordering_key="k", sequence=1)
        place.wait("b")
        assert run(harness) == {"sent": 1, "failed": 0}
        place.run("UPDATE core.presence SET seen_at = now() - interval '3 min'")
        place.run(
            "UPDATE core.inbox SET ordering_key = 'k', sequence = 2, created_at = now() - interval '2 days', "
            "available_at = now() - interval '2 days'"
        )
        place.run(
            "INSERT INTO core.order_places (letter_id, service, ordering_key, xid, sequence, blocks) "
            "VALUES (:id, :service, 'k', '1', 1, true)",
            id=letter_id,
            service=SERVICE,
        )
        with harness.database.begin() as session:
            harness.store.dead_letters.surface(session, letter_id, "too old")
        hook.requests.clear()
        run(harness)
        subjects = {request.json["data"]["subject"].partition(":")[0] for request in hook.requests}
        assert subjects == {"silent", "inbox", "blocked", "surfaced"}
        with harness.database.begin() as session:
            harness.store.heartbeats.touch(session, SERVICE, RELAY, "another")
        hook.requests.clear()
        run(harness)
        assert [request.json["data"]["text"] for request in hook.requests] == ["The process is running again."]


def test_modified_audit_log_opens_an_alert(place: Place, make: Make) -> None:
    with Receiver() as hook:
        harness = make(webhook(hook))
        discard_many(place.database, place.store, SERVICE, [place.dead("a")], "ann", Events(), "no need")
        seal(harness.database, harness.store)
        alerts.check_audit(harness)
        assert deliver(harness, timeout=30) == {"sent": 0, "failed": 0}
        change = "ALTER TABLE core.audit_log {} TRIGGER ALL"
        place.run(change.format("DISABLE"))
        place.run("UPDATE core.audit_log SET actor = 'bob'")
        alerts.check_audit(harness)
        evaluate(harness)
        assert deliver(harness, timeout=30) == {"sent": 1, "failed": 0}
        assert "The audit log was changed" in hook.requests[0].json["data"]["title"]
        place.run("UPDATE core.audit_log SET actor = 'ann'")
        alerts.check_audit(harness)
        assert deliver(harness, timeout=30) == {"sent": 1, "failed": 0}


def test_old_alerts_are_pruned(place: Place, make: Make) -> None:
    with Receiver() as hook:
        harness = make(webhook(hook))
        place.dead("a")
        run(harness)
        close_all(place)
        place.dead("b", reason=Reason.crashed)
        run(harness)
        place.run(
            "UPDATE core.alerts SET opened_at = now() - interval '1 year', closed_at = closed_at - interval '31 days'"
        )
        with harness.database.begin() as session:
            assert harness.store.get(Alerts).prune(session, SERVICE) == 1
        assert place.one("SELECT count(DISTINCT alert_id) FROM core.alert_deliveries") == 1


def test_concurrent_processes_notify_once(place: Place, make: Make) -> None:
    with Receiver() as hook:
        several = [make(webhook(hook)) for _ in range(4)]
        for number in range(5):
            place.dead(f"job-{number}", reason=list(Reason)[number])
            threads = [threading.Thread(target=run, args=(harness,)) for harness in several]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        run(several[0])
        assert len(hook.requests) == 5


def test_alert_that_another_worker_closes_is_resolved_in_every_channel(place: Place, make: Make) -> None:
    with Receiver() as hook:
        with_channel, without = make(webhook(hook)), make()
        place.dead("job")
        run(with_channel)
        place.run("DELETE FROM core.dead_letters")
        evaluate(without)
        run(with_channel)
        assert len(hook.requests) == 2
    assert place.run("SELECT event FROM core.alert_deliveries ORDER BY id") == [(OPENED,), (CLOSED,)]


def test_frozen_process_loses_the_lock_on_alerts(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    frozen, other = make(), make()

    def freeze(point: str, job_id: str) -> None:
        if point == "alerts written":
            monkeypatch.undo()
            until(lambda: evaluate(other), 60)

    monkeypatch.setattr(alerts, "FROZEN_AFTER", 1.0)
    monkeypatch.setattr(hooks, "watcher", freeze)
    with pytest.raises(DatabaseUnavailable):
        evaluate(frozen)


@pytest.mark.filterwarnings("ignore:'imghdr'")  # raised by Apprise's modules
def test_apprise_delivers_and_masks_secrets(place: Place, make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    with Receiver() as hook:
        harness = make({"type": "apprise", "url": "$CHAT", "name": "chat"})
        place.dead("a", task="a\r\nBcc: all@example.com" + 300 * "x")  # an unregistered task
        assert run(harness) == {"sent": 0, "failed": 1}
        assert "CHAT is not set" in place.one("SELECT error FROM core.alert_deliveries")
        monkeypatch.setenv("CHAT", hook.url.replace("http://", "json://user:hidden-word@"))
        later(place, 60)
        hook.answers = [500]
        assert run(harness) == {"sent": 0, "failed": 1}
        assert "hidden-word" not in place.one("SELECT error FROM core.alert_deliveries")
        later(place, 60)
        assert run(harness) == {"sent": 1, "failed": 0}
        assert hook.requests[-1].json["title"].startswith("a Bcc: all@example.comxxx")

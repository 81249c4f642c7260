"""Alerts report a storm's real size, and never stop silently."""

from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery

from harness import Harness
from harness.core.errors import ConfigError
from harness.maintenance.replay import discard_many
from harness.ops.alerts import alerter as alerts
from harness.ops.audit.seals import seal
from harness.ops.metrics import health
from tests.ops.alerts.alerting import better_stack, later, make, run, webhook  # noqa: F401
from tests.rigs.alert_receivers import BetterStack, Receiver
from tests.rigs.dead_letters import SERVICE

# ruff: noqa: F811


def configure(**settings):
    return Harness(Celery("billing", set_as_current=False), database_url="postgresql://127.0.0.1/x", **settings)


@pytest.mark.filterwarnings("ignore:'imghdr'")
def test_chat_follows_a_storm_and_closes_it_with_its_peak(place, make, monkeypatch):
    with Receiver() as hook:
        monkeypatch.setenv("CHAT", hook.url.replace("http://", "json://"))
        harness, ids = make({"type": "apprise", "url": "$CHAT"}), []
        for deaths in (2, 28):
            ids += [place.dead(f"j{deaths}-{number}", task="@channel <!here>") for number in range(deaths)]
            run(harness)
            later(place, 61)
        for some in (ids[:25], ids[25:]):
            discard_many(place.database, place.store, SERVICE, some, "ops", place.events, "test data")
            run(harness)
        titles = [request.json["title"] for request in hook.requests]
        assert [title.split(": ")[-1].split()[0] for title in titles] == ["2", "30", "30"]
        assert titles[-1].startswith("Resolved: ")
        assert not any(mention in str(each.json) for each in hook.requests for mention in ("@channel", "<!here"))


def test_failing_alert_loop_fails_health_until_it_recovers(place, make):
    with Receiver() as hook:
        harness = make(webhook(hook), alert_quiet={"start": 22, "end": 7})
        place.dead("a")
        place.run("ALTER TABLE core.alert_deliveries ADD CONSTRAINT broken CHECK (false)")
        with pytest.raises(Exception, match="broken"):
            alerts.watch_alerts(harness)
        assert not {part.name: part.well for part in health.check_health(harness)}["alerts"]
        place.run("ALTER TABLE core.alert_deliveries DROP CONSTRAINT broken")
        assert alerts.watch_alerts(harness, 30)["sent"] == 1
        assert {part.name: part.well for part in health.check_health(harness)}["alerts"]


@pytest.mark.parametrize(("start", "end"), [(22, 7), ("22", "7:00"), ("22:00:00", 6.5)])
def test_quiet_hours_are_hours(start, end):
    quiet = configure(alert_quiet={"start": start, "end": end}).settings.alert_quiet
    assert [hour for hour in (6, 7, 21, 22) if quiet.cover(datetime(2027, 1, 2, hour, tzinfo=UTC))] == [6, 22]


@pytest.mark.parametrize("start", [25, -1, "22:00Z", "22:00+01:00"])
def test_unusable_quiet_hours_are_rejected(start):
    with pytest.raises(ConfigError, match="harness_alert_quiet"):
        _ = configure(alert_quiet={"start": start, "end": 7}).settings


def test_settings_accept_durations_and_any_case():
    harness = configure(lease="5m", prune_every=timedelta(hours=2), seal_every="OFF", relay="OFF", keep_received="36h")
    settings, schedule = harness.settings, harness.app.conf.beat_schedule
    assert (settings.lease, settings.seal_every, settings.relay, settings.keep_received) == (300, None, "off", 1.5)
    assert (schedule["harness.prune"]["schedule"], "harness.seal" in schedule) == (7200, False)


def test_ignored_environment_variable_is_reported(monkeypatch, caplog):
    for name in ("HARNESS_WATCH", "HARNESS_RELAY", "HARNESS_SDK_KEY"):
        monkeypatch.setenv(name, "off")
    assert configure(relay="off", watch="worker").settings.watch == "worker"
    [warning] = caplog.messages
    assert "HARNESS_WATCH is ignored" in warning


def discard(place, *ids):
    discard_many(place.database, place.store, SERVICE, ids, "ops", place.events, "test data")


def open_subjects(place):
    return {row.subject for row in place.run("SELECT subject FROM core.alerts WHERE closed_at IS NULL")}


def test_audit_alert_stays_open_when_the_changed_entry_ages(place, make, monkeypatch):
    monkeypatch.setattr(alerts, "NEWEST_SEALS", 2)
    harness = make()
    discard(place, place.dead("a"))
    seal(place.database, place.store)
    place.run("ALTER TABLE core.audit_log DISABLE TRIGGER ALL")
    place.run("UPDATE core.audit_log SET actor = 'other' WHERE action = 'discarded'")
    alerts.check_audit(harness)
    discard(place, *map(place.dead, "bcd"))
    seal(place.database, place.store)
    alerts.check_audit(harness)
    assert open_subjects(place) == {"audit"}
    place.run("UPDATE core.audit_log SET actor = 'ops' WHERE action = 'discarded'")
    alerts.check_audit(harness)
    assert open_subjects(place) == set()


def test_alerts_beyond_the_cause_limit_give_no_all_clear(place, make, monkeypatch):
    monkeypatch.setattr(alerts, "MAX_CAUSES", 1)
    with Receiver() as hook:
        harness, first = make(webhook(hook)), place.dead("a")
        run(harness)
        place.dead("b", task="refund")
        run(harness)
        discard(place, first)
        run(harness)
        [refund] = open_subjects(place)
        place.dead("c")
        run(harness)
        assert open_subjects(place) == {refund, "causes"}
        shared = [each.json["data"]["text"] for each in hook.requests if each.json["data"]["subject"] == "causes"]
        assert shared[1] == "Any causes that are still open now have their own alerts."


def test_causes_that_are_turned_off_do_not_count_towards_the_limit(place, make, monkeypatch):
    monkeypatch.setattr(alerts, "MAX_CAUSES", 1)
    for task in ("noisy", "loud", "pay"):
        place.dead(task, task=task)
    run(make(alert_severity={"noisy": "off", "loud": "off"}))
    [subject] = open_subjects(place)
    assert subject.startswith("cause:")


def test_incident_text_cannot_mention_a_chat_channel(place, make):
    with BetterStack() as stack:
        place.dead("a", task="@channel")
        run(make(better_stack(stack)))
        [request] = stack.requests
        assert "channel" in request.json["name"]
        assert "@channel" not in str(request.json)

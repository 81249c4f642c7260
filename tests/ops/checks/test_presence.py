"""Heartbeats of relays, receivers and beat, on the current schema and an older one."""

from __future__ import annotations

import re
import threading
from unittest.mock import Mock

import pytest
from sqlalchemy import event

from harness import Harness
from harness.features.sources.receiver import ReceiverHeartbeats
from harness.maintenance.prune import prune
from harness.ops.periodic.actions import PRUNERS
from harness.store.monitoring.heartbeats import HeartbeatSender
from tests.ops.checks.rig import checked_app
from tests.rigs.dead_letters import Place
from tests.rigs.publishing import assemble_relay, row_by_row


def relay(place: Place, service: str = "billing") -> None:
    """Run a relay for five polls."""
    stop = Mock(threading.Event, **{"is_set.side_effect": lambda: stop.wait.call_count >= 5})
    assemble_relay(place.database, place.store, service, row_by_row(lambda row: None), place.events).run(stop)


def age(place: Place, seconds: int) -> None:
    place.run(f"UPDATE core.presence SET seen_at = now() - interval '{seconds} seconds'")


def test_missing_relay_is_reported(place: Place) -> None:
    with checked_app(place.url, "memory://", {"harness_relay": "off"}) as checked:
        found = checked.findings()["relay-seen"]
        assert (found["verdict"], found["what"][:24]) == ("broken", "No relay was ever seen, ")
        assert checked.report()["code"] == 1

        relay(place, service="another")
        assert checked.findings()["relay-seen"]["verdict"] == "broken"
        relay(place)
        assert checked.findings()["relay-seen"]["verdict"] == "ok"

        age(place, 300)
        place.wait("late")
        place.run("UPDATE core.inbox SET available_at = now() - interval '200 seconds'")
        found = checked.findings()["relay-seen"]
        assert found["verdict"] == "broken"
        assert "No relay was seen for 30" in found["what"]
        assert "1 job is due, the oldest for 20" in found["what"]
    with checked_app(place.url, "memory://") as checked:
        assert "no worker of this service is running" in checked.findings()["relay-seen"]["what"]


def test_relay_heartbeats_are_throttled(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.store.monitoring.heartbeats.EVERY", 3600.0)
    written: list[str] = []

    @event.listens_for(place.database.engine, "before_cursor_execute")
    def _note(conn: object, cursor: object, statement: str, *rest: object) -> None:
        if "core.presence" in statement and statement.startswith("INSERT"):
            written.append(statement)

    relay(place)
    assert len(written) == 1
    assert place.one("SELECT count(*) FROM core.presence WHERE seen_at <= now()") == 1


def test_heartbeat_failure_does_not_stop_the_relay(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.store.monitoring.heartbeats.EVERY", 0.0)
    place.run("ALTER TABLE core.presence ADD CHECK (false)")
    place.wait("a")
    relay(place)
    assert place.one("SELECT dispatches FROM core.inbox") == 1


@pytest.mark.parametrize(("watch", "verdict"), [("worker", "ok"), ("off", "warning")])
def test_beat_is_optional_if_workers_run_the_maintenance(place: Place, watch: str, verdict: str) -> None:
    with checked_app(place.url, "memory://", {"harness_watch": watch}) as checked:
        assert checked.findings()["beat-seen"]["verdict"] == verdict


def test_stopped_beat_is_reported(place: Place) -> None:
    with checked_app(place.url, "memory://") as checked:
        checked.app.tasks["harness.replay"].apply(throw=True)
        assert checked.findings()["beat-seen"]["verdict"] == "ok"
        age(place, 400)
        found = checked.findings()["beat-seen"]
        assert found["verdict"] == "warning"
        assert re.fullmatch(r"No beat was seen for 4\d\d s\. Its tasks should run every 60 s\.", found["what"])
        checked.app.tasks["harness.prune"].apply(throw=True)
        assert checked.findings()["beat-seen"]["verdict"] == "ok"
    with checked_app(place.url, "memory://", {"harness_prune_every": None, "harness_replay_every": None}) as checked:
        age(place, 4000)
        assert checked.findings()["beat-seen"]["verdict"] == "ok"


def test_manual_replay_is_not_a_beat_heartbeat(place: Place) -> None:
    with checked_app(place.url, "memory://") as checked:
        checked.app.tasks["harness.replay"].apply(args=([],), throw=True)
        assert place.one("SELECT count(*) FROM core.presence") == 0


def test_receiver_sends_one_throttled_heartbeat_per_source(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    with checked_app(place.url, "memory://", {"harness_service": "billing"}) as checked:
        sign = ReceiverHeartbeats(checked.harness)
        signs = "SELECT service, role, split_part(name, '@', 1) FROM core.presence ORDER BY name"
        sign.send([])
        assert place.run(signs) == []
        sign.send(["orders"])
        sign.send(["orders", "github"])  # a missing queue now exists, which is reported immediately
        found = [tuple(row) for row in place.run(signs)]
        assert found == [("billing", "receiver", "github"), ("billing", "receiver", "orders")]
        age(place, 300)
        sign.send(["github", "orders"])
        assert place.one("SELECT count(*) FROM core.presence WHERE seen_at > now() - interval '100 s'") == 0
        monkeypatch.setattr("harness.store.monitoring.heartbeats.EVERY", 0.0)
        ReceiverHeartbeats(checked.harness).send(["github", "orders"])
        assert place.one("SELECT count(*) FROM core.presence WHERE seen_at > now() - interval '100 s'") == 2


def test_old_heartbeats_are_pruned(place: Place) -> None:
    for service, name in (("billing", "old"), ("billing/limits", "old"), ("billing", "new"), ("shop", "old")):
        HeartbeatSender(place.database, place.store.heartbeats, service, "relay", name).send()
    place.run("UPDATE core.presence SET seen_at = now() - interval '8 days' WHERE name = 'old'")
    prune(place.database, place.store, "billing", 604_800, 7_776_000, place.events, PRUNERS)
    assert sorted(map(tuple, place.run("SELECT service, name FROM core.presence"))) == [
        ("billing", "new"),
        ("shop", "old"),
    ]


@pytest.mark.parametrize(("watch", "verdict"), [("worker", "ok"), ("off", "warning")])
def test_beat_that_omits_the_maintenance_is_named(place: Place, watch: str, verdict: str) -> None:
    with checked_app(place.url, "memory://", {"harness_watch": watch}) as checked:
        service = Harness.of(checked.app).settings.service
        place.run(f"INSERT INTO core.presence (service, role, name) VALUES ('{service}', 'beat', '')")
        found = checked.findings()["beat-seen"]
        assert (found["verdict"], "Watch processes run them instead" in found["what"]) == (verdict, watch == "worker")

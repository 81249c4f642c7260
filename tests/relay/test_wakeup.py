"""NOTIFY wakes the relay of one service. A lost notification only delays a job."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest
from sqlalchemy import text

from harness.relay import loop as relay_module
from harness.relay.key_pace import KeyPace
from harness.relay.wake_up import WakeUp
from harness.schema.relay_error import WAKE
from harness.store.inbox import Caps
from harness.store.ordering import notify_channel
from tests.delivery.ordering.lane import GOES_ON, Lane

#: Longer than a test may run, so a wait that returns has been woken.
FOREVER = 3600.0


@pytest.fixture
def listener(lane: Lane) -> Iterator[WakeUp]:
    made = WakeUp(lane.database, "core", "s")
    assert made.listen()
    yield made
    made.close()


def _notify(lane: Lane, service: str = "s") -> None:
    """Send the notification that follows a producer's commit."""
    with lane.database.engine.begin() as connection:
        connection.execute(
            text("SELECT pg_notify(:channel, :service)"), {"channel": notify_channel("core"), "service": service}
        )


def test_notifications_are_immediate_and_coalesced(lane: Lane, listener: WakeUp) -> None:
    for _ in range(5):
        _notify(lane)
    # A backend sends its pending notifications before it answers a query.
    listener._raw.cursor().execute("SELECT 1")
    assert listener.wait(FOREVER)
    assert not listener.wait(0.05)
    threading.Timer(0.3, _notify, (lane,)).start()
    assert listener.wait(FOREVER)


def test_notification_that_arrived_during_a_rest_wakes_the_relay_only_once(lane: Lane, listener: WakeUp) -> None:
    _notify(lane)
    listener._raw.cursor().execute("SELECT 1")
    assert listener.wait(0)
    assert not listener.wait(0)


def _run_one_pass(lane: Lane, listener: WakeUp, **options: object) -> float:
    """Return the seconds for which the relay then rests."""
    stop = Mock(spec=threading.Event, is_set=lambda: stop.wait.called)
    lane.make_relay(wake=listener, **options).run(stop)
    [(rest,)] = [call.args for call in stop.wait.call_args_list]
    return rest


@pytest.mark.parametrize(("rows", "rests"), [(0, False), (2, False), (3, True), (99, True)])
def test_relay_rests_only_after_a_stream_of_rows(lane: Lane, listener: WakeUp, rows: int, rests: bool) -> None:
    for number in range(rows):
        lane.put(f"job{number}", key=None)
    rest = _run_one_pass(lane, listener)
    assert len(lane.sent) == rows
    assert (rest > 0) == rests
    assert rest <= relay_module.LONGEST_REST


def test_relay_rests_after_a_stream_of_jobs_that_workers_have_stored(lane: Lane, listener: WakeUp) -> None:
    with lane.database.begin() as session:
        for name in "abc":
            lane.store.inbox.add(session, lane.arrival(name, key=None), fresh=True)
    assert _run_one_pass(lane, listener) > 0


@pytest.mark.parametrize("kind", ["ordered", "capped", "woken"])
def test_relay_does_not_rest_after_jobs_that_waited_for_others(lane: Lane, listener: WakeUp, kind: str) -> None:
    for name in "abcde":
        lane.put(name, key=name if kind == "ordered" else None)
    if kind == "woken":
        lane.all(f"UPDATE core.inbox SET generation = nextval('core.inbox_generation'), {WAKE}")
    assert _run_one_pass(lane, listener, caps=lambda: Caps(default=5 if kind == "capped" else None)) == 0
    assert len(lane.sent) == 5


@pytest.mark.parametrize(("keys", "rests"), [("ab", False), ("abc", True)])
def test_relay_rests_for_as_long_as_a_stream_of_keys_can_afford(
    lane: Lane, listener: WakeUp, monkeypatch: pytest.MonkeyPatch, keys: str, rests: bool
) -> None:
    monkeypatch.setattr(KeyPace, "find_longest_rest", lambda self: 1e-6)
    for key in keys:
        lane.put(key, key=key)
    assert _run_one_pass(lane, listener) == (1e-6 if rests else 0)


def test_relay_does_not_rest_between_the_batches_of_a_backlog(lane: Lane, listener: WakeUp) -> None:
    lane.put(*(f"job{number}" for number in range(35)), key=None)
    _run_one_pass(lane, listener, batch=10)
    assert len(lane.sent) == 35


def test_other_services_notifications_are_ignored(lane: Lane, listener: WakeUp) -> None:
    _notify(lane, "other")
    assert not listener.wait(0.3)


def test_listener_reconnects(lane: Lane, listener: WakeUp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.relay.wake_up.RECONNECT_AFTER", 0.0)
    listener._not_before = 0.0
    lane.all(f"SELECT pg_terminate_backend({listener._raw.info.backend_pid}, 60000)")
    assert not listener.wait(0.5)
    assert listener.listen()
    _notify(lane)
    assert listener.wait(30.0)


def test_listener_falls_back_to_polling(database: str) -> None:
    from harness.db.database import Database

    unreachable = Database("postgresql://nobody:x@127.0.0.1:1/nothing")
    listener = WakeUp(unreachable, "core", "s")
    began = time.monotonic()
    assert not listener.wait(0.3)
    assert time.monotonic() - began >= 0.25
    unreachable.dispose()


def test_completion_notifies_only_if_a_successor_waits(lane: Lane, listener: WakeUp) -> None:
    lane.put("a", "b")
    lane.put("alone", key="other")
    lane.put("free", key=None)
    lane.relay()
    lane.relay()
    lane.run("free")
    lane.run("alone")
    assert not listener.wait(0.2), "these jobs have no successors"
    lane.run("a")
    assert listener.wait(30.0)
    assert lane.relay() == ["b"]


def test_freed_capacity_notifies_only_if_a_job_waits(lane: Lane, listener: WakeUp) -> None:
    caps = Caps({"s/t": 2})
    lane.put("free", key=None, task="free")
    lane.put("waits", key=None, task="free")
    lane.put("a", "b", "c", key=None)
    assert sorted(lane.relay(caps=caps)) == ["a", "b", "free", "waits"]
    lane.run("free", spec=replace(GOES_ON, task="free", consumer="s/free"))
    assert not listener.wait(0.2), "these jobs have no in-flight limit"
    lane.run("a")
    assert listener.wait(30.0)
    assert lane.relay(caps=caps) == ["c"]
    lane.run("b")
    assert not listener.wait(0.2), "no job is waiting for capacity"
    lane.put("later", "much later", key=None)
    lane.all("UPDATE core.inbox SET available_at = now() + interval '1 hour' WHERE job_id LIKE '%later'")
    lane.run("c")
    assert not listener.wait(0.2), "these do not wait for room"


def test_failure_and_crash_free_capacity(lane: Lane, listener: WakeUp) -> None:
    caps = Caps(default=1)
    lane.put("a", "b", "c", key=None)
    assert lane.relay(caps=caps) == ["a"]
    lane.run("a", fail=ValueError("once"))
    assert listener.wait(30.0)
    [second] = lane.relay(caps=caps)
    lane.crash(second)
    assert listener.wait(30.0)


def test_capacity_check_reads_bounded_rows(lane: Lane, listener: WakeUp) -> None:
    many = """INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, available_at)
        SELECT 's', 's/' || (g % 2), 't', 'j' || g, 'x', '{}', '{}', 'q', now() + interval '1 hour'
        FROM generate_series(1, 20000) g"""
    lane.all(many)
    lane.all("ANALYZE core.inbox")
    sql = lane.store.wake._waiting % {"service": "'s'", "consumer": "'s/1'"}
    [plan] = lane.one(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}")
    assert plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"] < 200
    lane.store.wake.slot_freed(lane.database, "s", "s/1")
    assert listener.wait(30.0), "a row beyond the scan limit may be due"
    while listener.wait(0.5):  # notifications may arrive late on a busy machine
        pass
    lane.store.wake.slot_freed(lane.database, "s", "s/none")
    assert not listener.wait(0.2)


def test_failed_notification_does_not_fail_the_job(lane: Lane, monkeypatch: pytest.MonkeyPatch) -> None:
    lane.put("a", "b")
    lane.relay()
    monkeypatch.setattr(lane.store.wake, "_next", "SELECT nonsense")
    assert type(lane.run("a")).__name__ == "Completed"
    assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 1, ["b"])

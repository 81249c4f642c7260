"""An idle relay asks one question, and its answer leaves out nothing that has work."""

import time
from types import SimpleNamespace

from harness.relay import reaper
from harness.relay.pending import Pending, RelaySurvey
from tests.rigs.dead_letters import SERVICE


def ask(place):
    survey = RelaySurvey(place.database, place.store.tables, SERVICE, poll=0, run_lease=30)
    survey.read()
    survey.is_catalog_stale = False
    return survey.read()


def test_paused_and_future_rows_leave_the_relay_idle(place):
    for job_id in ("paused", "future"):
        place.run(f"SELECT core.enqueue('{SERVICE}', 'pay', 'jobs', job_id => '{job_id}', delay => '1 hour')")
    place.run("UPDATE core.inbox SET relay_error = 'paused', leased_until = available_at WHERE job_id = 'paused'")
    with place.database.begin() as session:
        place.store.pauses.put(session, SERVICE, "job", "pay", reason="test", actor="ops")
    assert ask(place).is_idle
    place.run("UPDATE core.pauses SET until = now()")
    assert ask(place).pauses
    place.run("UPDATE core.inbox SET available_at = now() WHERE job_id = 'future'")
    assert ask(place).due_in <= 0


def test_reaper_does_not_take_an_idle_period_for_an_outage(place, monkeypatch):
    now = time.monotonic()
    monkeypatch.setattr(reaper, "time", SimpleNamespace(monotonic=lambda: now))
    idle = reaper.Reaper(place.database, place.store, SERVICE, lease=30, poll=0.5)
    for _ in range(100):
        now += 1
        idle.step(Pending(waiters=False, leases=False, feeds=False))
    assert idle._may_expire()
    now += 20
    assert not idle._may_expire()

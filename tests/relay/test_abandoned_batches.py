"""The jobs that a relay was publishing when it died or froze do not wait for their lease."""

import threading

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.worker.sidecars import relay as relay_process
from tests.ops.checks.rig import checked_app
from tests.rigs.publishing import assemble_relay, row_by_row
from tests.rigs.servers import run_sql
from tests.rigs.workers import until


class Died(BaseException):
    """Ends a relay without letting it clean up."""


def die(*_):
    raise Died


@pytest.fixture
def service(database, monkeypatch):
    monkeypatch.setattr("harness.relay.dispatcher.REPAIR_EVERY", 0.0)
    with checked_app(database, "memory://") as made:
        yield made


def enqueue(service, job_id, **options):
    with Session(service.harness.database.engine) as session, session.begin():
        service.harness.enqueue(session, service.app.tasks["pay"], account=1, job_id=job_id, **options)


def build_relay(service, publish, database=None):
    harness = service.harness
    return assemble_relay(database or harness.database, harness.store, "billing", publish, harness.events)


def take_over(service, database=None):
    """Let a new relay make one pass, and return the IDs of the jobs that it published."""
    sent = []
    relay = build_relay(service, row_by_row(sent.append), database)
    relay.dispatcher.repair_order()
    relay.step()
    return [row.job_id for row in sent]


def test_batch_of_a_dead_relay_is_published_by_another(service, monkeypatch):
    enqueue(service, "first", ordering_key="key")
    enqueue(service, "second", ordering_key="key")
    enqueue(service, "unordered")
    with pytest.raises(Died):
        build_relay(service, die).step()
    assert take_over(service) == [], "the relay may still be publishing"
    monkeypatch.setattr("harness.relay.orphaned_leases.ABANDONED_AFTER", 0.0)
    assert sorted(take_over(service)) == ["first", "unordered"]


def test_row_that_has_changed_since_its_lease_is_not_resent(service, database, monkeypatch):
    monkeypatch.setattr("harness.relay.orphaned_leases.ABANDONED_AFTER", 0.0)
    enqueue(service, "started")
    enqueue(service, "unsent")
    with pytest.raises(Died):
        build_relay(service, die).step()
    run_sql(database, "UPDATE core.inbox SET deliveries = deliveries + 1 WHERE job_id = 'started'")
    assert take_over(service) == ["unsent"]


def test_row_that_no_fence_protects_waits_for_its_lease(service, monkeypatch):
    monkeypatch.setattr("harness.relay.orphaned_leases.ABANDONED_AFTER", 0.0)
    enqueue(service, "external")
    enqueue(service, "own")
    relay = build_relay(service, die)
    relay.dispatcher.outlet.outside = lambda row: row.job_id == "external"
    with pytest.raises(Died):
        relay.step()
    assert take_over(service) == ["own"]


@pytest.mark.parametrize("then", ["continues", "stops"])
def test_published_batch_is_not_resent(service, monkeypatch, then):
    monkeypatch.setattr("harness.relay.orphaned_leases.ABANDONED_AFTER", 0.0)
    enqueue(service, "queued")
    stop = threading.Event()
    relay = build_relay(service, row_by_row(lambda row: stop.set()))
    if then == "stops":
        relay.run(stop)
    else:
        relay.step()
        relay.dispatcher.repair_order()
    assert stop.is_set()
    assert take_over(service) == []


def test_relay_that_freezes_in_a_transaction_loses_its_row_locks(service, database, monkeypatch, request):
    def freeze(*_):
        monkeypatch.setattr("harness.relay.dispatcher.failpoint", lambda *_: None)
        try:
            sent.extend(until(lambda: take_over(service, other), 30, "another relay publishes the job"))
        finally:
            stop.set()

    sent, stop, other = [], threading.Event(), Database(database)
    request.addfinalizer(other.dispose)
    enqueue(service, "locked")
    monkeypatch.setattr("harness.relay.dispatcher.failpoint", freeze)
    monkeypatch.setattr(relay_process, "ABANDONED_AFTER", 0.5)
    monkeypatch.setattr(relay_process, "stop_on_signals", threading.Event)
    monkeypatch.setattr(relay_process, "build_relay", lambda harness: build_relay(service, die))
    with pytest.raises(Died):
        relay_process.run_relay(service.harness, pulse=lambda succeeded: stop.is_set() and die())
    assert sent == ["locked"]


@pytest.mark.parametrize(("on_server", "expected"), [("0", "45s"), ("1h", "45s"), ("30s", "30s")])
def test_idle_timeout_keeps_a_shorter_one_of_the_server(database, request, on_server, expected):
    name = make_url(database).database
    run_sql(database, f"ALTER DATABASE {name} SET idle_in_transaction_session_timeout = '{on_server}'")
    limited = Database(database)
    request.addfinalizer(limited.dispose)
    limited.idle_timeout = 45.0
    with limited.begin() as session:
        assert session.scalar(text("SHOW idle_in_transaction_session_timeout")) == expected

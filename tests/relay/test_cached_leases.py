"""The relay leases through the functions of `harness://`, as durably as with its own statements."""

from contextlib import closing

import pytest
from sqlalchemy import event, make_url, text
from sqlalchemy.orm import Session

from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.relay.dispatcher import InboxDispatcher, Outlet
from harness.relay.functions import search_lanes
from harness.store.inbox import Caps
from harness.worker.sidecars.relay import build_relay
from tests.ops.checks.rig import checked_app
from tests.rigs.dead_letters import SERVICE
from tests.rigs.publishing import assemble_relay, row_by_row
from tests.rigs.servers import run_sql

#: Notes how each lease was taken and, in a deferred trigger, how durable its commit is.
OBSERVE = """
    CREATE TABLE leases (job_id text, is_cached bool, durability text);
    CREATE FUNCTION note_lease() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO leases VALUES (NEW.job_id, current_query() ~ 'lease_rows'); RETURN NULL;
    END $$;
    CREATE FUNCTION note_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        UPDATE leases SET durability = current_setting('synchronous_commit') WHERE job_id = NEW.job_id; RETURN NULL;
    END $$;
    CREATE TRIGGER leased AFTER UPDATE ON core.inbox
        FOR EACH ROW WHEN (NEW.dispatches > OLD.dispatches) EXECUTE FUNCTION note_lease();
    CREATE CONSTRAINT TRIGGER committed AFTER INSERT ON leases INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION note_commit();
"""
LEASES = "SELECT * FROM leases ORDER BY job_id"
IS_RECORDED = "SELECT i.xmin = w.xmin FROM core.inbox i JOIN core.workers w ON w.status -> 'rows' @> to_jsonb(i.id)"


@pytest.fixture
def service(database):
    run_sql(database, OBSERVE)
    run_sql(database, f'ALTER DATABASE "{make_url(database).database}" SET synchronous_commit = on')
    with checked_app(database, "memory://") as made:
        yield made


def enqueue(service, job_id, **options):
    with Session(service.harness.database.engine) as session, session.begin():
        service.harness.enqueue(session, service.app.tasks["pay"], account=1, job_id=job_id, **options)


def assemble(service, database=None, **options):
    harness = service.harness
    publish = row_by_row(lambda row: None)
    return assemble_relay(database or harness.database, harness.store, SERVICE, publish, harness.events, **options)


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
@pytest.mark.parametrize("level", ["on", "remote_apply", "off"])
@pytest.mark.parametrize("key", [None, "ordered"])
def test_lease_commits_with_its_record_at_the_sessions_own_durability(service, place, driver, level, key):
    def set_level(raw, record):
        with closing(raw.cursor()) as cursor:
            cursor.execute(f"SET synchronous_commit = {level}")
        raw.commit()

    enqueue(service, "a", ordering_key=key)
    database = Database(make_url(place.url).set(drivername=f"postgresql+{driver}"))
    event.listen(database.engine, "connect", set_level)
    try:
        assemble(service, database).step()
    finally:
        database.dispose()
    assert place.run(LEASES) == [("a", key is None, level)]
    assert place.one(IS_RECORDED)


def test_workers_own_lease_does_not_wait_for_the_disk(service, place):
    enqueue(service, "a")
    outlet = Outlet(row_by_row(lambda row: None))
    dispatcher = InboxDispatcher(service.harness.database, place.store, SERVICE, outlet, place.events, token=7)
    search_lanes(dispatcher.database, place.store, {SERVICE: dispatcher.cursor.progress})
    dispatcher.send_batch(10)
    assert place.run(LEASES) == [("a", True, "off")]


def test_lease_is_rolled_back_until_the_broker_is_connected(service, place):
    enqueue(service, "a")
    seen = []
    assemble(service, connect=lambda: seen.append(place.one("SELECT dispatches FROM core.inbox"))).step()
    assert (seen, place.run(LEASES)) == ([0], [("a", True, "on")])


def test_row_that_another_relay_has_locked_is_leased_later(service, place):
    enqueue(service, "a")
    relay = assemble(service)
    with place.database.begin() as other:
        other.execute(text("SELECT FROM core.inbox FOR UPDATE"))
        assert relay.step() == 0
    relay.step()
    assert place.run(LEASES) == [("a", True, "on")]


@pytest.mark.parametrize("function", ["search_lanes", "lease_rows"])
def test_running_relay_falls_back_when_a_function_is_dropped(service, place, function):
    relay = assemble(service)
    enqueue(service, "a")
    relay.step()
    place.run(f"DROP FUNCTION core.{function}")
    enqueue(service, "b")
    with pytest.raises(DatabaseUnavailable):
        relay.step()
    relay.step()
    assert place.run(LEASES) == [("a", True, "on"), ("b", function != "lease_rows", "on")]


@pytest.mark.parametrize(("limited", "leases"), [("pay", [False]), ("other", [True, True])])
def test_limit_in_flight_needs_the_fallback_only_for_its_own_job(service, place, limited, leases):
    enqueue(service, "a")
    enqueue(service, "b")
    assemble(service, caps=lambda: Caps({f"{SERVICE}/{limited}": 1})).step()
    assert [row.is_cached for row in place.run(LEASES)] == leases


def test_pass_opens_a_transaction_only_for_what_is_due(service, monkeypatch):
    relay = build_relay(service.harness)
    relay.dispatcher.outlet = Outlet(row_by_row(lambda row: None))
    enqueue(service, "a")
    points = []
    monkeypatch.setattr("harness.db.database.failpoint", lambda name, *_: points.append(name))
    assert [relay.step(), relay.step()] == [1, 0]
    committed = [name.split()[0] for name in points if name.endswith("committed")]
    assert committed == ["search_lanes", "lease", "search_lanes"]


def test_record_of_a_batch_is_deleted_without_other_repairs(service, place):
    relay = assemble(service)
    enqueue(service, "a")
    relay.step()
    assert place.one(IS_RECORDED)
    pending = relay.survey.read()
    assert not pending.repairs
    relay.maintain(pending)
    assert not place.run(IS_RECORDED)

"""Role leases and the catalog of tasks, as time passes."""

import pytest
from sqlalchemy import text

from harness.relay.catalog import Catalog
from harness.worker.sidecars.assignment import RoleLease
from harness.worker.sidecars.queries import RoleLeases
from tests.rigs.dead_letters import SERVICE

LEASE = RoleLease("relay", 1, "holder")


@pytest.fixture
def leases(place):
    made = RoleLeases(place.store, SERVICE)
    with place.database.begin() as session:
        made.replace(session, "holder", "celery@host", [LEASE])
    return made


def age(place, seconds):
    """Move every row into the past, with the minute in a lease's key."""
    place.run(f"""
        UPDATE core.workers SET seen_at = seen_at - interval '{seconds} s', run = regexp_replace(
            run, '^\\d+ ', floor((extract(epoch FROM seen_at) - {seconds}) / 60) || ' ')""")


@pytest.mark.parametrize(("round_trip", "taken"), [(0.001, []), (100.0, [LEASE])])
def test_ttl_is_longer_while_every_statement_waits_for_a_connection(place, leases, round_trip, taken):
    age(place, 200)
    leases.round_trip = round_trip
    with place.database.begin() as session:
        assert leases.read(session, None).leases == taken
        assert leases.lock(session, "candidate", is_starting=False) == taken


def test_holder_renews_a_lease_that_expired_during_an_outage(place, leases):
    age(place, 200)
    with place.database.begin() as session:
        assert leases.read(session, "holder").leases == [LEASE]
        leases.renew(session, "holder")
        assert leases.read(session, None).leases == [LEASE]


def test_lease_has_one_holder_after_a_replacement(place, leases):
    age(place, 200)
    other = RoleLease("relay", 1, "other")
    with place.database.begin() as session:
        leases.replace(session, "other", "celery@other", [other])
        leases.renew(session, "holder")
        assert leases.read(session, "holder").leases == [other]


def test_poll_does_not_read_the_old_versions_that_a_snapshot_keeps(place, leases):
    leases.round_trip = 20.0
    pages = "SELECT pg_stat_get_xact_blocks_fetched('core.workers'::regclass)"
    with place.database.engine.connect().execution_options(isolation_level="REPEATABLE READ") as snapshot:
        snapshot.execute(text("SELECT 1"))
        age(place, 600)
        place.run("DO $$ BEGIN FOR n IN 1..2000 LOOP UPDATE core.workers SET seen_at = now(); END LOOP; END $$")
        with place.database.begin() as session:
            leases.renew(session, "holder")
            before = session.scalar(text(pages))
            assert leases.read(session, None).leases == [LEASE]
            assert session.scalar(text(pages)) - before < 10


def test_limit_of_a_job_outlasts_its_workers(place):
    catalog = Catalog("core", SERVICE)
    with place.database.begin() as session:
        catalog.publish(session, {"s/report": 1}, ["report"], ["plain"], ["reports"])
        catalog.refresh(session)
    assert catalog.plain_tasks == {"plain"}
    age(place, 7 * 86_400)
    with place.database.begin() as session:
        catalog.publish(session, {}, [], [], ["celery"])
        catalog.refresh(session)
    assert (catalog.caps, catalog.plain_tasks) == ({"s/report": 1}, set())

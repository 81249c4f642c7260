"""Seats and the catalog of tasks, as time passes."""

import pytest
from sqlalchemy import text

from harness.core.election import Seat
from harness.store.catalog import Catalog
from harness.store.seats import Seats
from tests.rigs.dead_letters import SERVICE

SEAT = Seat("relay", 1, "holder")


@pytest.fixture
def seats(place):
    made = Seats(place.store, SERVICE)
    with place.database.begin() as session:
        made.replace(session, "holder", "celery@host", [SEAT])
    return made


def age(place, seconds):
    """Move every row into the past, with the minute in a seat's key."""
    place.run(f"""
        UPDATE core.workers SET seen_at = seen_at - interval '{seconds} s', run = regexp_replace(
            run, '^\\d+ ', floor((extract(epoch FROM seen_at) - {seconds}) / 60) || ' ')""")


@pytest.mark.parametrize(("round_trip", "taken"), [(0.001, []), (100.0, [SEAT])])
def test_term_is_longer_while_every_statement_waits_for_a_connection(place, seats, round_trip, taken):
    age(place, 200)
    seats.round_trip = round_trip
    with place.database.begin() as session:
        assert seats.read(session, None).seats == taken
        assert seats.lock(session, "candidate", is_starting=False) == taken


def test_holder_renews_a_seat_that_expired_during_an_outage(place, seats):
    age(place, 200)
    with place.database.begin() as session:
        assert seats.read(session, "holder").seats == [SEAT]
        seats.renew(session, "holder")
        assert seats.read(session, None).seats == [SEAT]


def test_seat_has_one_holder_after_a_replacement(place, seats):
    age(place, 200)
    other = Seat("relay", 1, "other")
    with place.database.begin() as session:
        seats.replace(session, "other", "celery@other", [other])
        seats.renew(session, "holder")
        assert seats.read(session, "holder").seats == [other]


def test_poll_does_not_read_the_old_versions_that_a_snapshot_keeps(place, seats):
    seats.round_trip = 20.0
    pages = "SELECT pg_stat_get_xact_blocks_fetched('core.workers'::regclass)"
    with place.database.engine.connect().execution_options(isolation_level="REPEATABLE READ") as snapshot:
        snapshot.execute(text("SELECT 1"))
        age(place, 600)
        place.run("DO $$ BEGIN FOR n IN 1..2000 LOOP UPDATE core.workers SET seen_at = now(); END LOOP; END $$")
        with place.database.begin() as session:
            seats.renew(session, "holder")
            before = session.scalar(text(pages))
            assert seats.read(session, None).seats == [SEAT]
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

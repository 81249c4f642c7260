"""Lookups and filters, also on the oldest supported schema."""

from datetime import timedelta

import pytest
from sqlalchemy import select
from sqlalchemy.exc import DBAPIError

from harness.db.direct import DirectSql
from harness.store.dead_letters import Filter
from harness.store.erasure import Erasure, Subject
from harness.store.locks import take_lock
from harness.store.migrations import upgrade
from harness.store.revisions import OLDEST
from harness.store.tables import tables_of
from tests.rigs.dead_letters import SERVICE, Place, arrival


@pytest.fixture
def unmigrated(empty_database):
    upgrade(empty_database, revision=OLDEST)
    made = Place(empty_database)
    yield made
    made.database.dispose()


def test_job_id_is_found_under_each_consumer_of_its_service(place):
    with place.database.begin() as session:
        for job in (arrival("j"), arrival("j", "notify"), arrival("other"), arrival("j", service="web")):
            place.store.inbox.add(session, job)
        assert [row.task for row in place.store.inbox.find_by_job_id(session, SERVICE, "j")] == ["pay", "notify"]


def test_since_includes_its_own_moment(place):
    created_at = place.letter(place.dead("j")).created_at
    filters = [Filter(since=created_at + timedelta(microseconds=later)) for later in (0, 1)]
    with place.database.begin() as session:
        assert [place.store.dead_letters.count(session, SERVICE, each) for each in filters] == [1, 0]


def test_inbox_row_is_found_by_its_transaction_id(place):
    place.wait("j")
    inbox = tables_of("core").inbox.c
    with place.database.begin() as session:
        xid = session.scalar(select(inbox.xid))
        assert session.scalars(select(inbox.job_id).where(inbox.xid == xid)).all() == ["j"]


def test_error_other_than_a_timeout_is_not_taken_for_a_busy_lock(place):
    with place.database.begin() as session:
        with pytest.raises(DBAPIError, match="lock_timeout"):
            take_lock(DirectSql.of(session), "account", -1.0)
        session.rollback()


def test_oldest_schema_has_no_pauses_tracked_runs_or_archived_messages(unmigrated):
    store = unmigrated.store
    with unmigrated.database.begin() as session:
        assert store.pauses.in_force(session, SERVICE) == []
        assert store.audit.message(session, 1) is None
        assert Erasure(tables_of("core")).find_lost_runs(session, Subject(SERVICE, "j")) == []


def test_oldest_schema_skips_an_audit_row_without_a_dead_letter(unmigrated):
    with unmigrated.database.begin() as session:
        unmigrated.store.audit.write(session, service=SERVICE, actor="ada", action="run_now", job_id="j")
    assert unmigrated.run("SELECT FROM core.audit_log") == []


def test_oldest_schema_ignores_the_retention_of_a_job(unmigrated):
    unmigrated.done("j")
    before = unmigrated.run("SELECT * FROM core.processed_jobs")
    with unmigrated.database.begin() as session:
        unmigrated.store.fence.keep(session, f"{SERVICE}/pay", 3600.0, timedelta(0))
    assert unmigrated.run("SELECT * FROM core.processed_jobs") == before

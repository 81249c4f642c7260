"""Lookups and filters."""

from datetime import timedelta

import pytest
from sqlalchemy import select
from sqlalchemy.exc import DBAPIError

from harness.db.dbapi.direct import DirectSql
from harness.schema.tables import tables_of
from harness.store.dead_letter_search import Filter
from harness.store.leases.locks import take_lock
from tests.rigs.dead_letters import SERVICE


def test_since_includes_its_own_moment(place):
    created_at = place.letter(place.dead("j")).created_at
    filters = [Filter(since=created_at + timedelta(microseconds=later)) for later in (0, 1)]
    with place.database.begin() as session:
        assert [place.store.dead_letters.search.count(session, SERVICE, each) for each in filters] == [1, 0]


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

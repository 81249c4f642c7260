"""A page of `harness.dead_letters()` shows one moment, although others review dead letters while it is read."""

from contextlib import closing

from celery import Celery
from sqlalchemy import event

from harness import Harness
from tests.rigs.dead_letters import SERVICE


def test_page_is_full_and_matches_its_filter(place):
    pending = [place.dead(str(number)) for number in range(10)]
    with Celery(SERVICE, set_as_current=False) as app, closing(Harness(app, database_url=place.url)) as harness:

        @event.listens_for(harness.database.engine, "after_cursor_execute")
        def discard_newest(*_):
            with place.database.begin() as session:
                place.store.dead_letters.discard(session, [pending.pop()], actor="operator", reason="obsolete")

        page = harness.dead_letters().list(limit=2)
    assert len(pending) < 10
    assert [each.status for each in page] == ["pending_review"] * 2

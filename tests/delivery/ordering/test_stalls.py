"""A due job is published whatever else is waiting, and a poll reads about as much as it may lease."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import event

from harness.relay import Relay
from harness.store.leases import Caps
from tests.delivery.ordering.lane import Lane

ROWS = """
    INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, tenant, priority,
        available_at, ordering_key, sequence)
    SELECT 's', :consumer, 't', :mark || g, 'x', '{}', '{}', 'q', :mark || g % :tenants, :priority,
        clock_timestamp() + CAST(:due_in AS interval), 'key' || g % :keys,
        CASE WHEN CAST(:keys AS int) IS NOT NULL THEN nextval('core.inbox_generation') END
    FROM generate_series(1, :count) g
"""
#: The pages of the inbox and its indexes that this connection has read and not yet reported.
PAGES = """
    SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class
    WHERE relnamespace = 'core'::regnamespace AND relname LIKE 'inbox%%'
"""


def add(lane: Lane, mark: str, count: int, **more: Any) -> None:
    given = {"consumer": "s/t", "tenants": 1, "priority": 0, "due_in": "0 s", "keys": None} | more
    lane.all(ROWS, mark=mark, count=count, **given)


@contextmanager
def pages_read(lane: Lane) -> Iterator[list[int]]:
    """Collect the inbox pages that each statement reads, by PostgreSQL's own count."""
    pages: list[int] = []

    def count(connection: Any) -> int:
        with connection.connection.dbapi_connection.cursor() as cursor:
            cursor.execute(PAGES, ())
            return int(cursor.fetchone()[0])

    def before(connection: Any, *_: Any) -> None:
        pages.append(-count(connection))

    def after(connection: Any, *_: Any) -> None:
        pages[-1] += count(connection)

    listeners = {"before_cursor_execute": before, "after_cursor_execute": after}
    for name, listener in listeners.items():
        event.listen(lane.database.engine, name, listener)
    try:
        yield pages
    finally:
        for name, listener in listeners.items():
            event.remove(lane.database.engine, name, listener)


def poll(lane: Lane, relay: Relay) -> int:
    """Run one batch and return the pages that it read."""
    with pages_read(lane) as pages:
        relay.step()
    return sum(pages)


def test_due_job_is_published_among_thousands_of_scheduled_tenants(lane: Lane) -> None:
    add(lane, "reminder", 3000, tenants=3000, due_in="30 days")
    add(lane, "this one is due", 3, tenants=3)
    assert len(lane.relay()) == 3


def test_scheduled_rows_cost_a_poll_nothing(lane: Lane) -> None:
    add(lane, "reminder", 20_000, tenants=10_000, due_in="30 days")
    lane.all("ANALYZE core.inbox")
    relay = lane.make_relay()
    assert poll(lane, relay) < 20
    add(lane, "this one is due", 1)
    assert poll(lane, relay) < 100
    assert lane._new == ["this one is due1"]


def test_job_in_the_middle_of_another_tenants_backlog_is_in_the_first_batch(lane: Lane) -> None:
    add(lane, "reminder", 3000, tenants=3000, due_in="30 days")
    add(lane, "big", 3000, due_in="-3 hours")
    add(lane, "small", 1, due_in="-2 hours")
    lane.all(ROWS.replace(":mark || g,", "g,"), mark="big", count=3000, consumer="s/t", tenants=1, priority=0,
             due_in="-1 hour", keys=None)  # fmt: skip
    assert "small1" in lane.relay()


@pytest.mark.parametrize("caps", [Caps(), Caps({"s/a": 1})], ids=["unlimited", "limited"])
def test_job_with_thousands_of_due_tenants_does_not_hold_up_another(lane: Lane, caps: Caps) -> None:
    add(lane, "many", 3000, tenants=3000, consumer="s/a")
    add(lane, "other", 1, consumer="s/b")
    relay = lane.make_relay(caps=lambda: caps)
    for _ in range(10):
        relay.step()
    assert "other1" in lane.sent


def test_locked_rows_neither_hold_up_others_nor_keep_the_relay_awake(lane: Lane) -> None:
    add(lane, "running", 35, tenants=35)
    add(lane, "waiting", 1)
    relay = lane.make_relay(batch=10)
    with lane.transaction() as connection:
        connection.exec_driver_sql("SELECT FROM core.inbox WHERE job_id LIKE 'running%%' FOR UPDATE")
        awake = [bool(relay.step() or relay.cursor.more) for _ in range(12)]
    assert lane._new == ["waiting1"]
    assert not all(awake)


@pytest.mark.parametrize("keys", [None, 1, 4000])
def test_poll_reads_little_of_a_backlog(lane: Lane, keys: int | None) -> None:
    add(lane, "small", 1)
    add(lane, "big", 20_000, keys=keys)
    lane.all("ANALYZE core.inbox")
    add(lane, "last", 1)
    assert poll(lane, lane.make_relay(batch=10)) < 600
    assert {"small1", "last1"} <= lane.sent.keys()

"""A due job is published whatever else is waiting, and a poll reads about as much as it may lease."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
from sqlalchemy import event, text

from harness.db.dbapi.direct import DirectSql
from harness.relay import dispatcher, lane_search, lanes
from harness.relay.dispatcher import Unroutable
from harness.relay.leasing import Dispatch
from harness.relay.loop import Relay
from harness.store import pauses
from harness.store.enqueue import Entry
from harness.store.fence import Key
from harness.store.inbox import Caps
from harness.store.ordering import Turn
from tests.delivery.ordering.lane import Lane
from tests.rigs.publishing import row_by_row
from tests.rigs.workers import until

pytestmark = pytest.mark.slow
ROWS = """
    INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, tenant, priority,
        available_at, ordering_key, sequence)
    SELECT 's', :consumer, 't', :mark || :first + g, 'x', '{}', '{}', :queue, :mark || g % :tenants, :priority,
        now() + CAST(:due_in AS interval), 'key' || g % :keys,
        CASE WHEN CAST(:keys AS int) IS NOT NULL THEN nextval('core.inbox_generation') END
    FROM generate_series(1, :count) g
"""
#: The pages of the inbox and its indexes that this connection has read and not yet reported.
PAGES = """
    SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class
    WHERE relnamespace = 'core'::regnamespace AND relname LIKE 'inbox%%'
"""


def add(lane: Lane, mark: str, count: int, **more: Any) -> None:
    given = {"consumer": "s/t", "tenants": 1, "priority": 0, "due_in": "0 s", "keys": None, "queue": "q", "first": 0}
    lane.all(ROWS, mark=mark, count=count, **given | more)


@contextmanager
def pages_read(lane: Lane) -> Iterator[list[int]]:
    """Collect the inbox pages that each statement reads, by PostgreSQL's own count."""
    pages: list[int] = []

    def count(raw: Any) -> int:
        with raw.cursor() as cursor:
            cursor.execute(PAGES, ())
            return int(cursor.fetchone()[0])

    def before(connection: Any, *_: Any) -> None:
        pages.append(-count(connection.connection.dbapi_connection))

    def after(connection: Any, *_: Any) -> None:
        pages[-1] += count(connection.connection.dbapi_connection)

    def call_function(sql: DirectSql, *arguments: Any, all_rows: Any = DirectSql.all_rows) -> Any:
        pages.append(-count(sql.raw))
        rows = all_rows(sql, *arguments)
        pages[-1] += count(sql.raw)
        return rows

    listeners = {"before_cursor_execute": before, "after_cursor_execute": after}
    for name, listener in listeners.items():
        event.listen(lane.database.engine, name, listener)
    try:
        # PostgreSQL may reset its count between transactions, so a statement needs one around it.
        with (
            patch.object(DirectSql, "all_rows", call_function),
            patch.object(lane.database, "autocommit", lane.database.begin_directly),
        ):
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
    assert poll(lane, relay) < 50
    add(lane, "this one is due", 1)
    assert poll(lane, relay) < 130
    assert lane._new == ["this one is due1"]


def test_job_in_the_middle_of_another_tenants_backlog_is_in_the_first_batch(lane: Lane) -> None:
    add(lane, "reminder", 3000, tenants=3000, due_in="30 days")
    add(lane, "big", 3000, due_in="-3 hours")
    add(lane, "small", 1, due_in="-2 hours")
    add(lane, "big", 3000, due_in="-1 hour", first=3000)
    assert "small1" in lane.relay()


@pytest.mark.parametrize("caps", [Caps(), Caps({"s/a": 1})], ids=["unlimited", "limited"])
def test_job_with_thousands_of_due_tenants_does_not_hold_up_another(lane: Lane, caps: Caps) -> None:
    add(lane, "many", 3000, tenants=3000, consumer="s/a")
    add(lane, "other", 1, consumer="s/b")
    relay = lane.make_relay(caps=lambda: caps)
    for _ in range(10):
        relay.step()
    assert "other1" in lane.sent


@pytest.mark.parametrize("other", ["s/a", "s/c"])
def test_job_is_found_between_the_pages_of_a_limited_jobs_tenants(
    lane: Lane, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    monkeypatch.setattr(lane_search, "PAGE", 20)
    add(lane, "many", 1000, tenants=1000, consumer="s/b", due_in="-3 hours")
    relay = lane.make_relay(caps=lambda: Caps({"s/b": 1}))
    relay.step()
    add(lane, "other", 1, consumer=other, due_in="-2 hours")
    for _ in range(3):
        relay.dispatcher.cursor.progress.rewind()
        relay.step()
    assert "other1" in lane.sent


def test_lanes_that_were_emptied_elsewhere_are_not_tried_one_by_one(lane: Lane) -> None:
    add(lane, "cancelled", 500, tenants=500)
    relay = lane.make_relay(caps=lambda: Caps({"s/t": 1}))
    relay.step()
    lane.all("DELETE FROM core.inbox")
    relay.step()
    add(lane, "late", 1, due_in="-1 s")
    for _ in range(lane_search.MAX_EMPTY_BATCHES + 1):
        relay.dispatcher.cursor.progress.cooldowns.clear()
        relay.step()
    assert "late1" in lane.sent


def make_failing_relay(lane: Lane, error: Exception, fails: Any) -> Relay:
    """Return a relay whose broker accepts connections, but raises `error` for the rows that `fails` selects."""

    def publish(row: Any) -> None:
        if fails(row):
            raise error
        lane.sent[row.job_id] = row

    relay = lane.make_relay(batch=10, connect=lambda: None)
    relay.dispatcher.outlet.publish = row_by_row(publish)
    return relay


@pytest.mark.parametrize("error", [Unroutable("no such queue"), PermissionError("no access")], ids=repr)
def test_urgent_backlog_for_an_unusable_queue_does_not_hold_up_others(
    lane: Lane, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(dispatcher, "REFUSED_DELAY", 3600.0)
    add(lane, "urgent", 500, tenants=50, priority=9, queue="unusable")
    add(lane, "usual", 15)
    relay = make_failing_relay(lane, error, lambda row: row.message.queue == "unusable")
    for _ in range(5):
        with suppress(PermissionError):
            relay.step()
    assert len(lane.sent) == 15
    assert relay.step() == 0, "the relay sleeps"


@pytest.mark.parametrize("queues", [1, 6])
def test_queues_that_time_out_do_not_take_all_of_the_relays_time(
    lane: Lane, monkeypatch: pytest.MonkeyPatch, queues: int
) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    for module in (dispatcher, lanes):
        monkeypatch.setattr(module, "time", clock)
    broken = {f"down{number}" for number in range(queues)}
    for queue in broken:
        add(lane, queue, 50, priority=9, queue=queue)
    add(lane, "usual", 30)

    def times_out(row: Any) -> bool:
        clock.now += 30 * (row.message.queue in broken)
        return row.message.queue in broken

    relay = make_failing_relay(lane, TimeoutError(), times_out)
    for _ in range(1 + queues + 3):
        clock.now += 3  # the longest wait after a failure
        with suppress(TimeoutError):
            relay.step()
    assert len(lane.sent) == 30
    broken.clear()
    clock.now += 3
    while relay.step():
        pass
    assert len(lane.sent) >= 30 + 48 * queues, "an idle relay does not wait to try them again"


def test_outbox_is_served_while_every_pass_of_the_inbox_fails(lane: Lane) -> None:
    stop, passes = threading.Event(), []
    relay = make_failing_relay(lane, TimeoutError(), lambda row: True)
    relay.forward = lambda: stop.set() or 0
    add(lane, "job", 1)
    relay.run(stop, passes.append)
    assert passes == [False]


def test_large_messages_are_leased_a_few_at_a_time(lane: Lane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("harness.relay.leasing.BATCH_BYTES", 2500)
    add(lane, "job", 7)
    lane.all("UPDATE core.inbox SET body = repeat('x', CASE job_id WHEN 'job4' THEN 9000 ELSE 1000 END)::bytea")
    relay, sizes = lane.make_relay(), []
    while relay.step():
        sizes.append(len(lane.sent) - sum(sizes))
    assert [size for size in sizes if size] == [3, 1, 3]


@pytest.mark.parametrize("zone", ["America/Los_Angeles", "Asia/Tokyo"])
def test_extreme_times_do_not_stop_the_relay(lane: Lane, zone: str) -> None:
    lane.all(f"ALTER DATABASE {lane.one('SELECT current_database()')} SET timezone = '{zone}'")
    lane.database.engine.dispose()
    earliest, latest = (moment.replace(tzinfo=UTC) for moment in (datetime.min, datetime.max))
    entries = [
        Entry(lane.arrival("now", None), eta=earliest, expires=latest),
        Entry(lane.arrival("never", None), eta=latest),
    ]
    statement = lane.store.enqueueing.insert("s", entries)
    with lane.database.engine.begin() as connection:
        connection.execute(statement.sql, statement.values)
    assert (lane.relay(), lane.row("never").available_at > datetime.now(UTC)) == (["now"], True)


def test_header_that_cannot_be_restored_does_not_stop_the_relay(lane: Lane) -> None:
    add(lane, "job", 2)
    lane.all("UPDATE core.inbox SET headers = :headers WHERE job_id = 'job1'", headers='{"at": {"$datetime": "NaT"}}')
    assert (lane.relay(), lane.sent["job1"].message.headers) == (["job1", "job2"], {"at": "NaT"})


def test_rows_that_break_the_connection_do_not_block_their_queue(lane: Lane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "REFUSED_DELAY", 0.0)
    monkeypatch.setattr(dispatcher, "ROW_BY_ROW_TIME", 3600.0)
    add(lane, "poison", 5, due_in="-1 hour")
    add(lane, "job", 3)
    relay = make_failing_relay(lane, ConnectionError("reset"), lambda row: row.job_id.startswith("poison"))
    for _ in range(5):
        with suppress(ConnectionError):
            relay.step()
    assert sorted(lane.sent) == ["job1", "job2", "job3"]


PAUSES = """
    INSERT INTO core.pauses (service, what, name, reason, actor, rate, released_at)
    SELECT 's', 'tenant', :mark || g, 'unpaid', 'ann', :rate, now() - interval '1 minute'
    FROM generate_series(0, :count - 1) g
"""


def test_poll_does_not_read_the_pauses_of_other_tenants(lane: Lane) -> None:
    lane.all(PAUSES, mark="paused", count=5000, rate=None)
    lane.all("ANALYZE core.pauses")
    add(lane, "paused", 5, tenants=5)
    add(lane, "job", 5, tenants=5)
    read = """SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
        WHERE relnamespace = 'core'::regnamespace AND relname LIKE '%pauses%'"""
    with lane.database.begin() as session:
        before = session.scalar(text(read))
        rows = Dispatch(lane.store.inbox).lease(session, "s", limit=100, lease=60, longest=60)
        assert session.scalar(text(read)) - before < 100
    assert sorted(row.job_id for row in rows) == [f"job{number}" for number in range(1, 6)]


def test_throttles_take_turns_when_there_are_too_many_for_one_pass(lane: Lane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pauses, "RELEASE_TIME", 0.0)
    lane.all(PAUSES, mark="slow", count=20, rate=1000)
    add(lane, "slow", 20, tenants=20)
    assert lane.relay() == []
    for _ in range(20):
        with lane.database.begin() as session:
            assert lane.store.pauses.release(session, "s") == 1
    assert len(lane.relay()) == 20


def test_throttle_does_not_read_the_rows_of_another_pause(lane: Lane) -> None:
    lane.all(PAUSES, mark="slow", count=1, rate=10)
    add(lane, "unpaid", 20_000)
    lane.all("UPDATE core.inbox SET relay_error = 'paused', leased_until = now() + interval '1 hour'")
    lane.all("ANALYZE core.inbox")
    read = "SELECT pg_stat_get_xact_blocks_fetched('core.inbox'::regclass)"
    with lane.database.begin() as session:
        before = session.scalar(text(read))
        lane.store.pauses.release(session, "s")
        assert session.scalar(text(read)) - before < 50


def test_locked_rows_neither_hold_up_others_nor_keep_the_relay_awake(lane: Lane) -> None:
    add(lane, "running", 35, tenants=35)
    add(lane, "waiting", 1)
    relay = lane.make_relay(batch=10)
    with lane.transaction() as connection:
        connection.exec_driver_sql("SELECT FROM core.inbox WHERE job_id LIKE 'running%%' FOR UPDATE")
        awake = [bool(relay.step() or relay.dispatcher.cursor.more) for _ in range(12)]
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


def _publish_other_keys(lane: Lane) -> None:
    """Put the jobs of many keys in flight, on many pages, without the statistics showing them."""
    lane.all("ANALYZE core.inbox")
    add(lane, "other", 1500, keys=1500)
    lane.all("UPDATE core.inbox SET leased_until = now() + interval '1 hour', body = repeat('x', 1500)::bytea")


def test_poll_does_not_read_the_published_jobs_of_other_keys(lane: Lane) -> None:
    _publish_other_keys(lane)
    relay = lane.make_relay()
    relay.step()
    lane.put("next")
    assert poll(lane, relay) < 200
    assert lane._new == ["next"]


def test_job_takes_its_turn_without_reading_the_jobs_of_other_keys(lane: Lane) -> None:
    _publish_other_keys(lane)
    lane.put("next")
    with lane.database.begin() as session:
        row = lane.store.inbox.find(session, Key("next", "s/t"))
        before = session.connection().exec_driver_sql(PAGES).scalar_one()
        assert lane.store.order.try_lock_key(DirectSql.of(session), row.id, row.position) is Turn.ours
        assert session.connection().exec_driver_sql(PAGES).scalar_one() - before < 100


def test_backlog_in_one_queue_does_not_hold_up_the_same_job_in_another(lane: Lane) -> None:
    add(lane, "job", 1500, queue="bulk")
    add(lane, "job", 1, queue="urgent", first=1500)
    add(lane, "job", 1500, queue="bulk", first=1501)
    assert "job1501" in lane.relay()


@contextmanager
def open_snapshot(lane: Lane) -> Iterator[None]:
    """Keep every row that is deleted in this block, as a long transaction does."""
    with lane.transaction() as connection:
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        yield


@pytest.fixture
def long_rests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the relay from repeating a wide search, however slowly the test runs."""
    monkeypatch.setattr(lane_search, "COOLDOWN_PER_ENTRY", 3600.0)
    monkeypatch.setattr(lane_search, "MAX_COOLDOWN", 3600.0)


@pytest.mark.usefixtures("long_rests")
@pytest.mark.parametrize("keys", [None, 1000])
def test_poll_skips_the_rows_that_an_open_snapshot_keeps(lane: Lane, keys: int | None) -> None:
    with open_snapshot(lane):
        add(lane, "job", 20_000, due_in="-1 hour", keys=keys)
        lane.all("DELETE FROM core.inbox WHERE job_id > 'job10'")
        lane.all("UPDATE core.inbox SET available_at = now() + interval '1 day', sequence = NULL")
        lane.all("ANALYZE core.inbox")  # two rows in large indexes mislead the planner
        relay = lane.make_relay()
        assert poll(lane, relay) > 300, "the first search is a full one"
        for number in range(3):
            add(lane, "job", 1, first=20 + number)
            assert poll(lane, relay) < 130
    assert lane._new == ["job21", "job22", "job23"]


@pytest.mark.usefixtures("long_rests")
def test_search_rests_after_few_deleted_rows_on_many_pages(lane: Lane) -> None:
    lane.all("""
        INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, available_at)
        SELECT 's', 's/t', 't', g, repeat('x', 900)::bytea, '{}', '{}', 'q',
            now() - (2 + mod(g * 37, 600)) * interval '1 h'
        FROM generate_series(1, 600) g""")
    with open_snapshot(lane):
        lane.all("DELETE FROM core.inbox")
        relay = lane.make_relay()
        assert poll(lane, relay) > 300
        assert poll(lane, relay) < 50


def test_slow_scans_for_stuck_keys_become_rarer(lane: Lane, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, scans = SimpleNamespace(now=0.0, monotonic=lambda: clock.now), []

    def repair(*_: Any) -> tuple[str, int]:
        scans.append(clock.now)
        clock.now += 0.2
        return "", 0

    monkeypatch.setattr(dispatcher, "time", clock)
    monkeypatch.setattr(lane.store.wake, "repair", repair)
    relay = lane.make_relay()
    while clock.now < 20:
        relay.dispatcher.repair_order()
        clock.now += 0.1
    assert len(scans) == 3


def test_batch_record_changes_its_key_so_that_an_open_snapshot_does_not_slow_it(lane: Lane) -> None:
    relay, runs = lane.make_relay(), set()
    for number in range(3):
        add(lane, "job", 1, first=number)
        relay.step()
        runs.add(lane.one("SELECT run FROM core.workers"))
        relay.dispatcher._repair_next = 0.0
        relay.dispatcher.repair_order()
    assert len(runs) == 3, "an upsert reads every version of its key"


@pytest.mark.usefixtures("long_rests")
def test_backlog_with_one_due_time_is_not_reread_under_an_open_snapshot(lane: Lane) -> None:
    add(lane, "job", 10_000, due_in="-1 hour")
    with open_snapshot(lane):
        relay = lane.make_relay(batch=1000)
        for _ in range(9):
            relay.step()
        relay.batch = 1
        assert poll(lane, relay) < 130
    assert lane._new == [f"job{number}" for number in range(1, 9002)]


@pytest.mark.usefixtures("long_rests")
def test_relay_does_not_rest_while_tenants_beyond_its_last_search_are_due(lane: Lane) -> None:
    add(lane, "job", 3500, tenants=3500, due_in="-1 hour")
    relay = lane.make_relay(batch=500)
    while relay.step():
        pass
    assert len(lane.sent) == 3500


def test_next_job_of_a_key_is_found_without_a_full_search(lane: Lane) -> None:
    lane.put("a", "b")
    lane.all("UPDATE core.inbox SET available_at = now() - interval '1 hour'")
    relay = lane.make_relay()
    relay.step()
    relay.dispatcher.cursor.progress.cooldowns = dict.fromkeys(lane_search.WINDOWS, math.inf)
    lane.run("a")
    relay.step()
    assert lane._new == ["a", "b"]


def test_row_committed_long_after_its_due_time_is_found_under_an_open_snapshot(lane: Lane) -> None:
    with open_snapshot(lane):
        add(lane, "job", 5000, due_in="-1 hour")
        lane.all("DELETE FROM core.inbox")
        relay = lane.make_relay()
        relay.step()
        add(lane, "late", 1, due_in="-2 hours")
        until(relay.step)
    assert lane._new == ["late1"]


def test_relay_sleeps_only_until_the_next_row_is_due(lane: Lane) -> None:
    relay, stop = lane.make_relay(poll=3600), Mock(spec=threading.Event)

    def sleeps_briefly() -> bool:
        lane.all("DELETE FROM core.inbox")
        add(lane, "soon", 1, due_in="0.9 s")
        relay.step()
        relay._pause(stop)
        return bool(stop.wait.call_args.args[0] < 0.9)

    until(sleeps_briefly)

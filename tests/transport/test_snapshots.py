"""Periodic work does not keep reading the rows that an open snapshot preserves."""

from contextlib import closing

import psycopg2
import pytest

from harness.ops.alerts.unserved import find_unserved
from harness.ops.metrics import queries
from harness.relay import lane_search
from harness.store.monitoring import cooldowns
from harness.transport.feed import Feed
from harness.transport.routing import Router
from harness.worker.reporting.queues import measure_inbox

#: Rows whose order in the indexes differs from that in the table, so that each entry costs a page.
CHURN = """
    INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, available_at)
    SELECT 'tests', 'tests/t' || mod(g * 37, 6000), 't', g, '', '{}', '{}', 'jobs',
        now() - (3600 + mod(g * 37, 6000)) * interval '1 s'
    FROM generate_series(1, 6000) g;
    UPDATE core.inbox SET leased_until = now() + interval '1 hour', dispatches = 1, lease_token = 1;
    DELETE FROM core.inbox"""


@pytest.fixture(autouse=True)
def long_cooldowns(monkeypatch):
    """Let no cooldown end, however slowly the test runs."""
    monkeypatch.setattr(cooldowns, "CHEAP_PAGES", 1000)
    monkeypatch.setattr(cooldowns, "SECONDS_PER_PAGE", 1.0)
    monkeypatch.setattr(cooldowns, "LONGEST", 3600.0)
    monkeypatch.setattr(lane_search, "COOLDOWN_PER_ENTRY", 1.0)
    monkeypatch.setattr(lane_search, "MAX_COOLDOWN", 0.0)
    monkeypatch.setattr(lane_search, "MAX_IDLE_COOLDOWN", 3600.0)


def hold_snapshot(site):
    connection = psycopg2.connect(site.url.replace("+psycopg2", ""))
    connection.cursor().execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    return closing(connection)


def count_pages(harness):
    with harness.database.begin() as session:
        session.connection().exec_driver_sql("SELECT pg_stat_force_next_flush()")
    with harness.database.begin() as session:
        query = "SELECT pg_stat_get_blocks_fetched('core.inbox'::regclass)"
        return session.connection().exec_driver_sql(query).scalar()


def test_periodic_reads_skip_the_deleted_rows(site):
    harness = site.harness
    feed = Feed(harness, lambda *_: None, lambda _: None)
    feed.queues = frozenset(["jobs"])

    def run_pass():
        before = count_pages(harness)
        feed._heartbeat_at = 0.0
        feed.keep_alive()
        feed._lease(10, 1.0)
        Router(harness)._find_services_without_workers()
        measure_inbox(harness, ["jobs"])
        with harness.database.begin() as session:
            find_unserved(session, harness)
            queries.inbox(session, "core", "tests")
        return count_pages(harness) - before

    site.state.sql("ALTER TABLE core.inbox SET (autovacuum_enabled = false)")
    with hold_snapshot(site):
        site.state.sql(CHURN)
        site.state.sql("ANALYZE core.inbox")
        assert min(run_pass(), run_pass()) > 5000
        site.send("early")
        assert run_pass() < 1000
    assert len(feed.get_held()) == 1

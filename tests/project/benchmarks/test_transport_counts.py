"""Each step on `harness://` costs what benchmarks/counts.json records, whatever the inbox holds or has held."""

import json
import tempfile
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest

from benchmarks.counts import RECORD
from benchmarks.transport_counts import NAME, QUEUE, SERVICE, Bench, start_server
from harness.brokers import group_batch
from harness.relay import lane_search

pytestmark = pytest.mark.process
RECORDED = json.loads(RECORD.read_text())[NAME]
FILL = f"""
    INSERT INTO core.inbox (service, consumer, task, job_id, body, headers, properties, queue, available_at)
    SELECT (ARRAY['{SERVICE}', '{SERVICE}/outbox'])[n %% 2 + 1], '{SERVICE}/job', 'job', gen_random_uuid(), '', '{{}}',
        '{{}}', %s, now() + %s * interval '1 s' - n * interval '1 ms'
    FROM generate_series(1, 20000) n"""


@pytest.fixture(scope="module")
def url():
    with tempfile.TemporaryDirectory() as folder, start_server(Path(folder) / "postgres") as started:
        yield started


@pytest.fixture
def bench(url, monkeypatch):
    # These depend on the clock, which a busy machine would let run out between two steps.
    monkeypatch.setattr(group_batch, "PAUSE", 5.0)
    monkeypatch.setattr(lane_search, "COOLDOWN_PER_ENTRY", 1.0)
    monkeypatch.setattr(lane_search, "MAX_COOLDOWN", 600.0)
    with closing(Bench(url)) as made:
        made.sql.rows("TRUNCATE core.inbox")
        yield made


@pytest.fixture
def snapshot(url):
    """Hold a snapshot, as `pg_dump` does."""
    with closing(psycopg2.connect(url)) as connection:
        connection.set_session(isolation_level="REPEATABLE READ")
        connection.cursor().execute("SELECT 1")
        yield


def find_risen(steps, buffers):
    """Return the steps with more statements or plans than recorded, or more than `buffers` times the buffers."""
    return {
        step: (recorded, counts)
        for step, recorded in RECORDED.items()
        if (counts := steps[step])["statements"] > recorded["statements"]
        or counts["plans"] > recorded["plans"]
        or counts["buffers"] > buffers * recorded["buffers"] + 20
    }


def test_work_per_step_has_not_risen(bench):
    steps = bench.measure()
    assert not find_risen(steps, 1.2), "Accept a rise with `make bench NAME=transport-counts ARGS=--record`."
    assert all(counts["statements"] and counts["buffers"] for counts in steps.values())


@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize(("queue", "delay"), [(QUEUE, 86_400), ("other", -3600)], ids=["scheduled", "elsewhere"])
def test_plans_made_for_an_empty_inbox_suit_a_large_one(bench, queue, delay, analyzed):
    bench.sql.rows("VACUUM ANALYZE core.inbox")
    bench.measure(1)
    bench.sql.rows(FILL, queue, delay)
    if analyzed:
        bench.sql.rows("ANALYZE core.inbox")
    assert not find_risen(bench.measure(), 3)


@pytest.mark.parametrize("vacuumed", [False, True])
def test_old_snapshot_does_not_make_each_message_read_the_deleted_ones(bench, snapshot, vacuumed):
    bench.sql.rows(FILL, QUEUE, -5)
    bench.sql.rows("UPDATE core.inbox SET leased_until = now() + interval '5 min', dispatches = 1")
    bench.sql.rows("DELETE FROM core.inbox")
    if vacuumed:  # the statistics then show an empty table
        bench.sql.rows("VACUUM ANALYZE core.inbox")
    assert not find_risen(bench.measure(), 4)


def test_send_in_a_transaction_reads_little_after_vacuum_has_found_the_inbox_empty(bench, snapshot):
    bench.sql.rows(FILL, QUEUE, -5)
    bench.sql.rows("DELETE FROM core.inbox")
    bench.sql.rows("VACUUM ANALYZE core.inbox")

    def send():
        with bench.harness.database.begin() as session, bench.harness.sending(session):
            bench.job.delay()

    send()
    assert bench.count(send)["buffers"] < 80

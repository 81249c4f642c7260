"""A step of a bulk replay, and its status, read a bounded number of rows."""

from collections import Counter
from contextlib import contextmanager

import pytest
from sqlalchemy import Engine, event

from harness.ops.letters import bulk, bulk_queries
from harness.schema.tables import message_columns
from tests.ops.console.conftest import EVERYTHING
from tests.rigs.dead_letters import SERVICE

JOBS = 300
ROWS_READ = """
    SELECT relname, seq_tup_read + (
        SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))::bigint FROM pg_index WHERE indrelid = relid
    ) FROM pg_stat_xact_user_tables WHERE relname IN ('inbox', 'audit_log')"""


@contextmanager
def count_reads():
    """Count the rows and index entries that this process reads, by table."""
    reads = Counter()

    def ask(connection):
        with connection.connection.cursor() as cursor:
            cursor.execute(ROWS_READ)
            return dict(cursor.fetchall())

    listeners = {
        "before_cursor_execute": lambda connection, *_: reads.subtract(ask(connection)),
        "after_cursor_execute": lambda connection, *_: reads.update(ask(connection)),
    }
    for name, listener in listeners.items():
        event.listen(Engine, name, listener)
    try:
        yield reads
    finally:
        for name, listener in listeners.items():
            event.remove(Engine, name, listener)


def start_replay(client, count):
    body = {"action": "replay", "expect": count, "rate": None, "stop_after": count}
    assert client.post("/api/v1/dead-letters/bulk", json=body).status_code == 202


def advance(place):
    return bulk.drive(place.database, place.store, SERVICE, place.events)


@pytest.fixture
def client(console, place):
    """A client whose replay has sent its jobs into an inbox that the statistics show as empty."""
    place.run("ALTER TABLE core.inbox SET (autovacuum_enabled = off)")
    place.wait("earlier")
    copied = ", ".join(["service", "consumer", "task", *(column.name for column in message_columns())])
    place.run(
        f"INSERT INTO core.inbox ({copied}, job_id) SELECT {copied}, n FROM core.inbox, generate_series(1, 500) n"
    )
    place.run("DELETE FROM core.inbox")
    with place.database.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("VACUUM (ANALYZE, TRUNCATE off) core.inbox")
    for number in range(JOBS):
        place.dead(f"job-{number}")
    client = console.client(*EVERYTHING)
    start_replay(client, JOBS)
    advance(place)
    place.run("UPDATE core.bulk_acts SET state = 'running', ended_at = NULL, stop_after = 1")
    return client


def test_status_reads_each_job_once_despite_stale_statistics(client):
    with count_reads() as reads:
        assert client.get("/api/v1/bulk/1").json()["replayed"] == JOBS
    assert reads["inbox"] <= 2 * JOBS


def test_status_checks_only_the_oldest_jobs_of_each_operation(client, place, monkeypatch):
    monkeypatch.setattr(bulk_queries, "RETRY_LOOKAHEAD", 10)
    place.dead("late")
    start_replay(client, 1)
    advance(place)
    place.run("UPDATE core.bulk_acts SET state = 'running', ended_at = NULL, stop_after = 1")
    place.run("UPDATE core.inbox SET failures = (SELECT failures FROM core.dead_letters LIMIT 1)")
    assert [operation["retrying"] for operation in client.get("/api/v1/bulk").json()] == [1, 11]


def test_step_does_not_read_the_audit_entries_of_other_dead_letters(console, place):
    place.dead("a")
    place.run(f"""
        INSERT INTO core.audit_log (service, actor, action, letter_id)
        SELECT '{SERVICE}', 'ann', 'replayed', n FROM generate_series(2, 5000) n""")
    start_replay(console.client(*EVERYTHING), 1)
    place.run("ANALYZE core.audit_log")
    with count_reads() as reads:
        assert advance(place) == 1
    assert reads["audit_log"] <= 10

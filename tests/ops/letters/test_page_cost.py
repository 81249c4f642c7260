"""A page of `harness.dead_letters()` reads about as many rows as it returns, however many are stored."""

from contextlib import closing

from celery import Celery
from sqlalchemy import text
from sqlalchemy.orm import Session

from harness import Harness
from harness.testing import Jobs
from tests.rigs.dead_letters import SERVICE

STORED = 10_000
COPIED = (
    "service, consumer, task, body, content_type, content_encoding, headers, properties, queue, reason, attempts, "
    "error_type, error_message, traceback, fingerprint, failures"
)
ROWS_READ = text("""
    SELECT seq_tup_read + (
        SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = relid
    ) FROM pg_stat_xact_user_tables WHERE relname = 'dead_letters'""")


def test_page_reads_a_bounded_number_of_rows(place):
    place.dead("first")
    place.run(f"""
        INSERT INTO core.dead_letters (job_id, tenant, {COPIED})
        SELECT n, n % 10, {COPIED} FROM core.dead_letters, generate_series(1, {STORED}) n""")
    place.run("ANALYZE core.dead_letters")
    with (
        Celery(SERVICE, set_as_current=False) as app,
        closing(Harness(app, database_url=place.url)) as harness,
        Session(harness.database.engine) as session,
        Jobs(app, session),
    ):
        for letters in (harness.dead_letters(), harness.dead_letters(tenant=7)):
            for filters in ({}, {"status": "all"}, {"task": "pay"}, {"reason": "exhausted"}, {"job_id": 7}):
                before = session.scalar(ROWS_READ)
                assert letters.list(limit=10, **filters)
                assert 0 < session.scalar(ROWS_READ) - before < 200, filters

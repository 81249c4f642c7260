"""The overview and the `retrying` alert count retries without reading the whole backlog."""

from sqlalchemy import text

from harness.schema.tables import ALL_TENANTS, message_columns
from tests.rigs.dead_letters import SERVICE

ROWS_READ = text("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'inbox'")


def test_count_of_retries_reads_only_the_end_of_a_backlog(place):
    place.wait("first")
    copied = ", ".join(["service", "consumer", "task", *(column.name for column in message_columns())])
    place.run(f"""
        INSERT INTO core.inbox ({copied}, job_id, attempts, available_at)
        SELECT {copied}, n, (n <= 10)::int, now() - n * interval '1 s' FROM core.inbox, generate_series(1, 5000) n""")
    place.run("DELETE FROM core.inbox WHERE job_id = 'first'")
    place.run("ANALYZE core.inbox")
    with place.database.begin() as session:
        before = session.scalar(ROWS_READ)
        [group] = place.store.waiting.count_retries(session, SERVICE, ALL_TENANTS, limit=100)
        assert session.scalar(ROWS_READ) - before < 500
    assert group.jobs == 10

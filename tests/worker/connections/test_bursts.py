"""On gevent and threads, the harness's own connections are few whatever the concurrency, and close when idle."""

import pytest

from tests.rigs.workers import ForkedWorker, client, until

#: For each of three jobs.
MESSAGES, KEYS = 100, 50
CONNECTIONS = """SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""
#: The application's pool, the main process and the relay.
FOR_TRACKED_TASKS = 20 + 1 + 2


class BurstWorker(ForkedWorker):
    app = "tests.worker.connections.burst_app"


@pytest.mark.redis
@pytest.mark.parametrize(
    ("adapter", "pool", "concurrency"),
    [("django", "gevent", 1000), ("sqlalchemy", "gevent", 1000), ("django", "threads", 100)],
)
def test_burst_needs_few_more_connections_than_tracked_tasks(
    database, redis_url, state, tmp_path, adapter, pool, concurrency
):
    options = {"concurrency": concurrency, "environment": {"ADAPTER": adapter}, "options": ["-P", pool]}
    worker, sender, counts = BurstWorker(redis_url, database, tmp_path / "worker.log", **options), client(redis_url), []

    def has_finished():
        counts.append(state.sql(CONNECTIONS)[0][0])
        return state.sql("SELECT count(*) FROM core.processed_jobs WHERE state = 'done'") == [(3 * MESSAGES,)]

    try:
        for number in range(MESSAGES):
            for task in ("unique", "limited", "watched"):
                sender.send_task(task, [number % KEYS])
        worker.start()
        until(has_finished, 180, f"the burst ends, see {worker.log}")
        assert max(counts) <= FOR_TRACKED_TASKS + 10
        until(lambda: state.sql(CONNECTIONS)[0][0] <= FOR_TRACKED_TASKS, 60, "idle connections close")
        until(lambda: state.sql("SELECT FROM core.inbox") == [], 60, "the last runs end")
    finally:
        worker.end()
        sender.close()
    keys = "SELECT task, count(DISTINCT note) FROM ledger GROUP BY task"
    assert dict(state.sql(keys)) == dict.fromkeys(("unique", "limited", "watched"), KEYS)
    assert state.letters() == []

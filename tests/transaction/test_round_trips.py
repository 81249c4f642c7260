"""Count the round trips of jobs, plain tasks and `enqueue` between a real worker and PostgreSQL."""

from contextlib import ExitStack, closing

import pytest

from harness.brokers.messages import SENT_IN
from harness.core.senders import SERVER
from tests.rigs.link import linked
from tests.rigs.workers import ForkedWorker, State, client

pytestmark = pytest.mark.slow
WORK = ("plain_inserts", "inserts", "commits", "plain_reads_first", "reads_first", "plain_enqueues", "uses_savepoints")
#: For each adapter, the round trips of `WORK`. docs/explanation/performance.md gives the reason for each.
EXPECTED = {
    "own-psycopg2": (3, 3, 4, 4, 4, 5, 32),
    "django-psycopg": (3, 3, 3, 4, 4, 5, 32),
    "django-psycopg2": (3, 3, 3, 4, 4, 5, 32),
    "factory-psycopg2": (3, 3, 3, 4, 4, 5, 22),
    "sqlmodel-psycopg": (3, 3, 3, 4, 4, 5, 22),
    "async-asyncpg": (3, 4, 5, 4, 6, 5, 24),
    "async-psycopg": (3, 3, 3, 4, 4, 5, 22),
    # Without caches, asyncpg prepares each query and closes it again.
    "async-asyncpg-pooled": (5, 8, 9, 8, 12, 9, 46),
}


class CountedWorker(ForkedWorker):
    app = "tests.transaction.counted"


def count(worker, sender, link, task, **options):
    """Return what the task sends once its statements are prepared, which psycopg 3 does at their sixth use."""
    for _ in range(7 if worker.environment["ADAPTER"].endswith("psycopg") else 2):
        link.requests.clear()
        task_id = sender.send_task(task, **options).id
        worker.wait_for_log(f"[{task_id}] succeeded" if task.startswith("plain") else f"completed job_id={task_id}")
    return link.requests[:]


@pytest.mark.parametrize(
    "setup", [pytest.param(each, marks=[pytest.mark.pgbouncer] * ("pooled" in each)) for each in EXPECTED]
)
def test_round_trips(servers, database, tmp_path, setup):
    adapter, is_pooled = setup.removesuffix("-pooled"), setup.endswith("-pooled")
    broker = servers.redis_url()
    with ExitStack() as stack:
        state = stack.enter_context(closing(State(database)))
        if is_pooled:
            stack.callback(servers.discard, pooler := servers.own_pgbouncer(database))
        link = stack.enter_context(linked(pooler.url if is_pooled else database, b"ledger"))
        environment = {"ADAPTER": adapter, "POOLED": "1" if is_pooled else ""}
        worker = CountedWorker(broker, link.url, tmp_path / "log", concurrency=1, environment=environment)
        stack.callback(worker.end)
        sender = stack.enter_context(client(broker))
        worker.start()
        sent = {task: count(worker, sender, link, task) for task in WORK}
        [(ended,)] = state.sql(f"SELECT {SERVER} || '/xid/' || pg_current_xact_id() || '/1'")
        after_sender = count(worker, sender, link, "inserts", headers={SENT_IN: ended})
        assert len(after_sender) == len(sent["inserts"]), after_sender
        assert state.letters() == []
    assert {task: len(requests) for task, requests in sent.items()} == dict(zip(WORK, EXPECTED[setup], strict=True)), (
        sent
    )

"""Logical replication applies the harness's rows when an ordinary role owns the subscriber's tables."""

import pytest
from sqlalchemy import text

from harness.db.database import Database
from harness.delivery.types import Delivery, Timeouts
from harness.outcomes.outcome import Completed
from harness.schema.migrations import upgrade
from harness.store.store import Store
from tests.delivery.running import deliver, spec_for
from tests.rigs.dead_letters import arrival
from tests.rigs.servers import Databases, run_sql
from tests.rigs.subscriber import Subscriber
from tests.rigs.workers import until

ORDERS = "CREATE TABLE orders (id text PRIMARY KEY)"
REFUSAL = "cannot fire deferred trigger"


@pytest.fixture(scope="module")
def server(servers):
    started = servers.own_postgres(wal_level="logical")
    yield started
    servers.discard(started)


@pytest.fixture
def publisher(request, server):
    databases = Databases(server.url)
    url = databases.make_empty()
    databases.close()
    upgrade(url, revision=getattr(request, "param", "head"))
    run_sql(url, ORDERS)
    return url


@pytest.fixture
def subscriber(servers, publisher):
    with Subscriber(servers, ORDERS) as made:
        yield made


def run_job(url, job_id):
    """Run a job whose fence and `tripwires` both queue the trigger."""

    def place_order(*given):
        given[2].execute(text("INSERT INTO orders VALUES (:id)"), {"id": job_id})
        given[2].execute(text("SET CONSTRAINTS ALL IMMEDIATE"))

    database = Database(url)
    delivery = Delivery(arrival(job_id))
    outcome = deliver(database, Store.of("core"), delivery, spec_for(delivery), (), {}, place_order, Timeouts())
    database.dispose()
    assert isinstance(outcome, Completed)


def write_as_old_job(url, job_id):
    """Write a job's rows directly, since this release does not run on the schema that gets stuck."""
    fence = "INSERT INTO core.processed_jobs (job_id, consumer, state, closed) VALUES (%s, 'shop', 'done', false)"
    run_sql(url, f"INSERT INTO orders VALUES (%s); {fence}", job_id, job_id)


def wait_for_orders(subscriber, expected):
    query = "SELECT id FROM orders JOIN core.processed_jobs ON job_id = id ORDER BY id"
    until(lambda: [name for (name,) in run_sql(subscriber.url, query)] == expected, 120, f"the orders {expected}")


@pytest.mark.slow
@pytest.mark.parametrize("with_tripwires", [False, True])
def test_initial_copy_and_later_jobs_arrive(publisher, subscriber, with_tripwires):
    run_job(publisher, "copied")
    subscriber.migrate()
    subscriber.subscribe(publisher, with_tripwires=with_tripwires)
    subscriber.wait_for_copy()
    run_job(publisher, "streamed")
    wait_for_orders(subscriber, ["copied", "streamed"])
    assert REFUSAL not in subscriber.server.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("publisher", ["0044"], indirect=True)
@pytest.mark.parametrize("stage", ["copy", "stream"])
def test_migration_restarts_a_stuck_subscriber(publisher, subscriber, stage):
    if run_sql(subscriber.url, "SELECT current_setting('server_version_num')::int < 160000") == [(True,)]:
        pytest.skip("a subscription switches to the table's owner since PostgreSQL 16")
    if stage == "copy":
        write_as_old_job(publisher, "first")
    subscriber.migrate("0044")
    subscriber.subscribe(publisher)
    if stage == "stream":
        subscriber.wait_for_copy()
        write_as_old_job(publisher, "first")
    until(lambda: REFUSAL in subscriber.server.log.read_text(), 120, "the subscriber is stuck")
    subscriber.migrate()
    write_as_old_job(publisher, "second")
    wait_for_orders(subscriber, ["first", "second"])


def test_every_table_can_be_published(database):
    """A published table without a replica identity rejects UPDATE and DELETE."""
    query = """
        SELECT relname FROM pg_class c WHERE relnamespace = 'core'::regnamespace AND relkind = 'r'
        AND relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)
    """
    assert run_sql(database, query) == []

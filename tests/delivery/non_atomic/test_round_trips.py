"""A new job with `atomic=False` is claimed and completed in one statement each, with the usual guarantees."""

import threading
from contextlib import closing
from uuid import uuid4

import psycopg2
import pytest
from sqlalchemy import event, make_url

from harness.db.database import Database
from harness.db.dbapi.direct import DirectSql
from harness.delivery.types import Delivery, Timeouts
from harness.outcomes.outcome import Completed, Deferred, Duplicate
from harness.schema.migrations import grants
from harness.store.leases.holders import Holder
from harness.store.running.non_atomic_runs import NewFence
from harness.store.store import Store
from tests.delivery.running import deliver, spec_for
from tests.rigs.dead_letters import arrival
from tests.rigs.servers import Databases, run_sql
from tests.rigs.workers import until

STORE = Store.of("core")


@pytest.fixture(scope="module")
def server(servers):
    service = servers.own_postgres(log_statement="all")
    yield service
    servers.discard(service)


@pytest.fixture(scope="module")
def url(server):
    return Databases(server.url).make()


@pytest.fixture(params=["psycopg2", "psycopg"])
def db(request, url):
    made = Database(url.replace("postgresql://", f"postgresql+{request.param}://") + "?options=-csynchronous_commit=on")
    yield made
    made.dispose()


def run(db, job_id, handler=lambda: 7):
    delivery = Delivery(arrival(job_id))
    return deliver(db, STORE, delivery, spec_for(delivery, atomic=False), (), {}, lambda *_: handler(), Timeouts())


def test_new_job_takes_two_round_trips(server, db):
    run(db, str(uuid4()))  # opens the connection
    start = len(server.log.read_text())
    assert run(db, str(uuid4())) == Completed(7, attempt=1)
    sent = [line.partition("statement: ")[2] for line in server.log.read_text()[start:].splitlines()]
    assert [line.partition("(")[0] for line in sent] == [
        f"SELECT * FROM core.{step}_run" for step in ("start", "finish")
    ]


def test_start_changes_nothing_if_a_producer_has_stored_the_job(db, url):
    job = arrival(str(uuid4()))
    with db.begin("test") as session:
        STORE.inbox.add(session, job)
    holder = Holder(1, job.service, job.consumer, job.job_id, job.task, None, "worker", 30.0)
    with db.begin("test") as session:
        assert not STORE.runs.start(DirectSql.of(session), job, holder, NewFence(1000, 0.0))
    for table in ("processed_jobs", "holders"):
        assert run_sql(url, f"SELECT FROM core.{table} WHERE job_id = '{job.job_id}'") == []
    assert run(db, job.job_id) == Completed(7, attempt=1)


def test_unreplicated_completion_is_not_acknowledged(db, url):
    def set_standby(name):
        run_sql(url, f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        run_sql(url, "SELECT pg_reload_conf()")
        run_sql(url, "CHECKPOINT")  # the checkpointer publishes the setting

    def commit_was_cancelled():
        return run_sql(url, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")

    outcomes = []
    thread = threading.Thread(target=lambda: outcomes.append(run(db, str(uuid4()), lambda: set_standby("absent"))))
    thread.start()
    try:
        for _ in range(2):  # the completion, then the transaction that finds its fence
            until(commit_was_cancelled)
        assert outcomes == []
    finally:
        set_standby("")
        thread.join()
    assert outcomes == [Duplicate()]


def test_lock_timeout_does_not_discard_a_success(url):
    db, job_id = Database(url + "?options=-clock_timeout=20ms"), str(uuid4())
    with closing(psycopg2.connect(url)) as other:
        event.listen(db.engine, "checkin", lambda *_: other.rollback())  # after the first attempt to complete

        def lock_fence():
            other.cursor().execute("SELECT FROM core.processed_jobs WHERE job_id = %s FOR UPDATE", [job_id])

        assert run(db, job_id, lock_fence) == Completed(None, attempt=1)
    db.dispose()


def test_job_waits_until_its_role_may_call_the_functions(server):
    url = Databases(server.url).make()
    run_sql(url, "CREATE ROLE worker LOGIN PASSWORD 'dummy'; " + "; ".join(grants("core", "worker")))
    run_sql(url, "REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA core FROM PUBLIC, worker")
    db = Database(make_url(url).set(username="worker", password="dummy"))
    refused = run(db, "early")
    run_sql(url, "; ".join(grants("core", "worker")))
    allowed = run(db, "late")
    db.dispose()
    assert isinstance(refused, Deferred)
    assert "needs EXECUTE on core.start_run()" in refused.failure.message
    assert allowed == Completed(7, attempt=1)

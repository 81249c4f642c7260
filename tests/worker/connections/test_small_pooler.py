"""Jobs finish through a transaction pooler that has fewer server connections than the worker has processes."""

from contextlib import contextmanager
from uuid import uuid4

import pytest
from celery import Celery
from sqlalchemy import text

from harness import Harness
from harness.db.dbapi.direct import DirectSql
from tests.rigs.workers import ForkedWorker, State, until

pytestmark = [pytest.mark.pgbouncer, pytest.mark.redis]
SITES = [
    ("own-psycopg2", "read committed", "prefork"),
    ("own-psycopg", "serializable", "threads"),
    ("django-psycopg2", "serializable", "prefork"),
    ("django-psycopg", "read committed", "threads"),
    ("factory-psycopg2", "serializable", "prefork"),
    ("flask-psycopg2", "read committed", "prefork"),
    ("async-asyncpg", "serializable", "prefork"),
    ("async-psycopg", "read committed", "prefork"),
]
TASKS = (
    *("plain", "limited", "unique", "locked", "everything", "external"),
    *("together", "reports", "checkpoints", "calls_back", "own_commits"),
)


class Site(ForkedWorker):
    """A worker of three processes behind one server connection, and a client that connects directly."""

    app = "tests.worker.connections.pooled_app"

    def __init__(self, broker, url, pooler, log, pool, environment):
        environment |= {"POOL": pool, "POOLED": "1", "GATE_URL": url}
        super().__init__(broker, pooler.url, log, concurrency=3, environment=environment, options=["-P", pool])
        self.state, self.pool = State(url), pool
        self.harness = Harness(Celery("tests", broker=broker, set_as_current=False), database_url=url)
        self.harness.app.conf.task_default_queue = "jobs"

    def send(self, task, job_id=None):
        job_id = job_id or f"{task}-{uuid4().hex}"
        return self.harness.app.send_task(task, [job_id], task_id=job_id).id

    def wait(self, job_id):
        until(lambda: self.state.settled(job_id), 60, f"{job_id} ends, see {self.log}")
        return self.harness.status(job_id)


@contextmanager
def open_site(servers, folder, adapter, isolation="read committed", pool="prefork", **environment):
    url = servers.databases().make()
    state = State(url)
    state.sql(f"ALTER DATABASE {state.engine.url.database} SET default_transaction_isolation = '{isolation}'")
    state.close()
    pooler = servers.own_pgbouncer(url, size=1)
    site = Site(servers.redis_url(), url, pooler, folder / "worker.log", pool, {"ADAPTER": adapter, **environment})
    try:
        yield site.start()
    finally:
        site.end()
        site.harness.close()
        site.harness.app.close()
        site.state.close()
        servers.discard(pooler)
        servers.databases().drop(url)


@pytest.fixture(scope="module", params=SITES, ids=" ".join)
def site(request, servers, tmp_path_factory):
    with open_site(servers, tmp_path_factory.mktemp("pooler"), *request.param, SECOND_CONNECTION_WAIT="0.2") as opened:
        yield opened


def test_every_option_finishes_once(site):
    tasks = [task for task in TASKS if task != "external" or site.pool == "prefork"]
    jobs = [site.send(task) for task in tasks for _ in range(3)]
    for job_id in jobs[::3]:
        site.send(job_id.partition("-")[0], job_id)
    found = {job_id: (site.wait(job_id).state, site.wait(job_id).attempts) for job_id in jobs}
    assert found == dict.fromkeys(jobs, ("done", 1))
    until(lambda: site.state.sql("SELECT FROM core.holders") == [], 30, "the leases are released")
    assert {job_id: site.state.effects(job_id) for job_id in jobs} == dict.fromkeys(jobs, 1)


@pytest.mark.parametrize(("task", "state"), [("reports", "done"), ("reports_and_fails", "failed")])
def test_last_report_is_stored(site, task, state):
    job_id = site.send(task)
    assert (site.wait(job_id).state, site.wait(job_id).progress) == (state, (50, 50, ""))


@pytest.mark.parametrize("task", ["writes_outside", "reads_status", "sends_alone"])
def test_second_connection_fails_with_the_fix(site, task):
    job_id = site.send(task)
    found = site.wait(job_id)
    assert (found.state, site.state.effects(job_id)) == ("failed", 0)
    assert "needs a second connection" in found.error
    assert "atomic=False" in found.error


def test_block_outside_the_transaction_needs_no_connection_until_it_uses_one(site):
    assert site.wait(site.send("needs_no_connection_outside")).state == "done"


@pytest.mark.parametrize("task", ["one_at_a_time", "everything", "external"])
def test_open_transaction_keeps_its_leases_while_the_renewer_is_starved(servers, tmp_path, task):
    """The reaper is a relay's that connects directly, so it sees no outage."""
    with open_site(servers, tmp_path, "factory-psycopg2", RUN_LEASE="3") as site:
        state, harness, job_id = site.state, site.harness, uuid4().hex
        with state.engine.connect().execution_options(isolation_level="READ COMMITTED") as gate:
            gate.execute(text("SELECT pg_advisory_xact_lock(hashtext(:id))"), {"id": job_id})
            site.send(task, job_id)
            expired = "SELECT name FROM core.holders WHERE job_id = :id AND expires_at < now() ORDER BY name"
            held = until(lambda: state.sql(expired, id=job_id), 60, "the lease runs out")
            with harness.database.begin() as session:
                assert harness.store.holders.expire(DirectSql.of(session), "tests", 0.0, 10) == 0
            assert len(state.sql(expired, id=job_id)) >= len(held)
        assert (site.wait(job_id).state, state.effects(job_id)) == ("done", 1)

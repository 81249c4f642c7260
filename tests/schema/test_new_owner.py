"""Jobs keep working after `ALTER TABLE … OWNER TO`, which leaves the SECURITY DEFINER functions with the old role."""

from uuid import uuid4

import pytest
from celery import Celery
from sqlalchemy import make_url, text

from harness import Harness, Permanent
from harness.db.database import Database
from harness.delivery.types import Delivery, Timeouts
from harness.ops.checks.finding import Severity
from harness.ops.checks.run import diagnose
from harness.outcomes.outcome import Completed, Dead, Deferred
from harness.schema.definers import DEFINERS
from harness.schema.migrations import grants, upgrade
from harness.schema.revisions import OLDEST
from harness.store.store import Store
from harness.worker.pool.pool_errors import run_guarded
from tests.delivery.running import deliver, spec_for, throw
from tests.rigs.dead_letters import arrival
from tests.rigs.servers import run_sql

pytestmark = pytest.mark.slow


class Site:
    """A schema that the role `old` has created, and a worker that may use it."""

    def __init__(self, url, revision):
        self.url, self.store = url, Store.of("core")
        self.roles = self.old, self.new, self.worker = [f"{name}_{uuid4().hex}" for name in ("old", "new", "worker")]
        for role in self.roles:
            run_sql(url, f"CREATE ROLE {role} LOGIN PASSWORD 'dummy'")
        run_sql(url, f'GRANT CREATE ON DATABASE "{make_url(url).database}" TO {self.old}')
        upgrade(self.get_url(self.old), revision=revision)
        run_sql(url, f"GRANT ALL ON SCHEMA core TO {self.new}")
        self.databases = {role: Database(self.get_url(role)) for role in self.roles}

    def get_url(self, role):
        return make_url(self.url).set(username=role, password="dummy").render_as_string(hide_password=False)

    def change_owner(self):
        for (table,) in run_sql(self.url, "SELECT tablename FROM pg_tables WHERE schemaname = 'core'"):
            run_sql(self.url, f"ALTER TABLE core.{table} OWNER TO {self.new}")
        run_sql(self.url, f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA core TO {self.new}")

    def run(self, role, handler=lambda session: session.execute(text("SET CONSTRAINTS ALL IMMEDIATE")).close()):
        delivery = Delivery(arrival(uuid4().hex))
        database, spec = self.databases[role], spec_for(delivery)
        return deliver(database, self.store, delivery, spec, (), {}, lambda *given: handler(given[2]), Timeouts())

    def check(self):
        harness = Harness(Celery(broker="memory://", set_as_current=False), database_url=self.get_url(self.new))
        [finding] = [each for each in diagnose(harness) if each.name == "privileges"]
        harness.close()
        return finding


@pytest.fixture
def site(request, empty_database):
    made = Site(empty_database, getattr(request, "param", "head"))
    yield made
    for database in made.databases.values():
        database.dispose()
    run_sql(empty_database, "DROP OWNED BY {0} CASCADE; DROP ROLE {0}".format(", ".join(made.roles)))


def fail(session):
    throw(Permanent("declined"))


def test_every_definer_function_is_known(database):
    found = run_sql(database, "SELECT proname FROM pg_proc WHERE pronamespace = 'core'::regnamespace AND prosecdef")
    assert {name for (name,) in found} == set(DEFINERS)


def test_copies_of_trigger_functions_match_their_originals(database):
    query = """SELECT a.proname, a.prosrc = b.prosrc FROM pg_proc a
        JOIN pg_proc b ON b.proname = a.proname || '_as_invoker' WHERE NOT b.prosecdef ORDER BY 1"""
    assert run_sql(database, query) == [("keep_dead_letter", True), ("note_dead_letter", True)]


@pytest.mark.parametrize("site", ["head", OLDEST], indirect=True)
def test_new_owner_commits_jobs(site):
    site.change_owner()
    assert isinstance(site.run(site.new), Completed)


def test_new_owner_writes_dead_letters(site):
    site.change_owner()
    assert isinstance(site.run(site.new, fail), Dead)
    for table in ("audit_messages", "dead_letter_changes"):
        assert run_sql(site.url, f"SELECT count(*) FROM core.{table}") == [(1,)]


def test_running_worker_consumes_no_attempt(site):
    run_sql(site.url, "; ".join(grants("core", site.worker)))
    assert isinstance(site.run(site.worker), Completed)
    site.change_owner()
    assert isinstance(site.run(site.worker), Deferred)
    assert run_sql(site.url, "SELECT attempts FROM core.inbox") == [(0,)]
    assert isinstance(site.run(site.worker), Completed)


def test_check_prints_the_statements_that_restore_the_tripwire(site):
    site.change_owner()
    finding = site.check()
    assert finding.verdict is Severity.warning
    assert all(f"core.{name}" in finding.what for name in DEFINERS)
    run_sql(site.url, finding.do.partition("run: ")[2])
    assert site.check().verdict is Severity.ok
    outcome = site.run(site.new, lambda session: session.execute(text("SELECT 1; END")))
    assert "may not commit" in outcome.failure.message


def test_dead_letter_that_cannot_be_written_is_logged_with_the_servers_message(site, caplog):
    run_sql(site.url, "; ".join(grants("core", site.worker)))
    site.change_owner()
    run_guarded(site.run, site.worker, fail)
    assert "permission denied for table dead_letters (SQLSTATE 42501)" in caplog.text
    assert "declined" not in caplog.text

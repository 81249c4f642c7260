"""The tripwire holds in nested jobs and for any role, and does no harm to replication."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from uuid import uuid4

import psycopg2
import pytest
from celery import Celery
from sqlalchemy import create_engine, make_url, orm, text
from sqlalchemy.exc import DBAPIError

from harness import Harness
from harness.core.errors import HarnessError, TransactionRefused
from harness.db.dbapi.drivers import unwrap
from harness.db.errors import SchemaOutdated
from harness.delivery.external import ExternalAttempt
from harness.schema.migrations import downgrade, grants
from harness.transaction.misuse.probes import read_locks
from harness.transaction.transaction import current_transaction
from tests.rigs.servers import run_sql

INSERT = "INSERT INTO notes VALUES ('a')"
#: Sent on the driver's own cursor.
RESTART = "ROLLBACK; BEGIN"
HIDDEN_RESET = "DO $$BEGIN EXECUTE 'RESET ' || 'ALL'; END$$"
HARDENING = [
    "SELECT ON pg_locks",
    "SELECT ON pg_proc, pg_language",
    "USAGE ON LANGUAGE plpgsql",
    "EXECUTE ON FUNCTION query_to_xml",
    "EXECUTE ON FUNCTION pg_advisory_xact_lock_shared(int, int)",
]


class Shop:
    def __init__(self, url):
        self.url, self.engine = url, create_engine(make_url(url).set(drivername="postgresql+psycopg2"))
        self.harness = Harness(Celery(broker="memory://", set_as_current=False), sessions=self.engine)

    def job(self, *steps, **options):
        """Return a job that runs each statement, and applies each job."""

        def run(session: orm.Session):
            for step in steps:
                if step is RESTART:
                    unwrap(current_transaction().raw).cursor().execute(RESTART)
                elif isinstance(step, str):
                    session.execute(text(step))
                else:
                    step.apply(throw=True)

        return self.harness.job(name=uuid4().hex, shared=False, **options)(run)

    def count(self, table):
        return run_sql(self.url, f"SELECT count(*) FROM {table}")[0][0]


@pytest.fixture
def shop(database):
    run_sql(database, "CREATE TABLE notes (note text)")
    made = Shop(database)
    yield made
    made.harness.close()
    made.engine.dispose()


@pytest.mark.parametrize("statement", [INSERT, "SET CONSTRAINTS ALL IMMEDIATE", HIDDEN_RESET])
def test_nested_job_leaves_the_outer_job_protected(shop, statement):
    inner = shop.job(statement, "SET CONSTRAINTS ALL IMMEDIATE")
    with pytest.raises(TransactionRefused, match="may not commit"):
        shop.job(statement, inner, inner, f"{INSERT}; END").apply(throw=True)
    assert (shop.count("notes"), shop.count("core.processed_jobs")) == (0, 0)
    shop.job(statement, inner, inner).apply(throw=True)
    assert (shop.count("core.processed_jobs"), shop.count("core.tripwires")) == (3, 0)


def deny_function(shop, old_grants):
    run_sql(shop.url, "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
    old_grants()


@pytest.mark.parametrize("has_function", [False, True])
def test_nested_job_does_not_hide_a_rollback(shop, old_grants, has_function):
    if not has_function:
        deny_function(shop, old_grants)
    with pytest.raises(TransactionRefused, match="has ended while"):
        shop.job(RESTART, shop.job(INSERT, HIDDEN_RESET), INSERT).apply(throw=True)
    assert shop.count("notes") == 0


def test_external_job_is_protected_if_its_claim_was_not_confirmed(shop, monkeypatch):
    def restart_after_claim(*arguments):
        assert ExternalAttempt(*arguments).claim() is None
        return ExternalAttempt(*arguments)

    monkeypatch.setattr("harness.delivery.executor.FencedAttempt", restart_after_claim)  # `apply()` would not claim
    with pytest.raises(HarnessError, match="may not commit"):
        shop.job(f"{INSERT}; END", effects="external", time_limit=60).apply(throw=True)
    assert shop.count("notes") == 0


@pytest.fixture
def restricted(shop):
    """A shop whose role has only the grants of a worker."""
    role = f"worker_{uuid4().hex}"
    statements = [f"CREATE ROLE {role} LOGIN PASSWORD 'dummy'", f"GRANT ALL ON notes TO {role}", *grants("core", role)]
    run_sql(shop.url, "; ".join(statements))
    made = Shop(make_url(shop.url).set(username=role, password="dummy").render_as_string(hide_password=False))
    yield made
    made.harness.close()
    made.engine.dispose()
    run_sql(shop.url, f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.parametrize("privilege", HARDENING)
def test_jobs_commit_and_are_protected_in_a_hardened_database(shop, restricted, privilege):
    run_sql(shop.url, f"REVOKE {privilege} FROM PUBLIC")
    restricted.job(INSERT, restricted.job("SELECT 1", INSERT)).apply(throw=True)
    with pytest.raises(TransactionRefused, match="may not commit"):
        restricted.job(restricted.job(INSERT), f"{INSERT}; END").apply(throw=True)
    with pytest.raises((TransactionRefused, DBAPIError), match=r"has ended while|pg_locks"):
        restricted.job(RESTART, INSERT).apply(throw=True)
    assert (shop.count("notes"), shop.count("core.processed_jobs")) == (2, 2)


@pytest.mark.parametrize("privilege", HARDENING)
def test_jobs_go_on_after_a_privilege_is_revoked(shop, restricted, privilege):
    job = restricted.job(INSERT)
    job.apply(throw=True)
    run_sql(shop.url, f"REVOKE {privilege} FROM PUBLIC")
    with suppress(Exception):  # a worker would run it again
        job.apply(throw=True)
    before = shop.count("notes")
    job.apply(throw=True)
    assert shop.count("notes") == before + 1


def test_thread_locks_other_rows_without_plpgsql(shop, restricted):
    run_sql(shop.url, "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
    run_sql(shop.url, "CREATE TABLE other AS SELECT 7 AS n; GRANT ALL ON other TO PUBLIC")

    def read():
        with restricted.engine.connect() as connection:
            return connection.scalar(text("SELECT n FROM other FOR UPDATE"))

    @restricted.harness.job(shared=False)
    def run(session: orm.Session):
        session.execute(text(INSERT))
        with ThreadPoolExecutor() as pool:
            return pool.submit(read).result()

    assert run.apply(throw=True).result == 7


def test_function_checks_constraints_in_a_read_only_block(shop):
    run_sql(shop.url, "CREATE FUNCTION check_all() RETURNS void LANGUAGE sql AS 'SET CONSTRAINTS ALL IMMEDIATE'")

    @shop.harness.job(shared=False)
    def run(session: orm.Session, commits: bool):
        session.execute(text(INSERT))
        with session.begin_nested():
            session.execute(text("SET TRANSACTION READ ONLY"))
            session.execute(text("SELECT 1; END" if commits else "SELECT check_all()"))

    run.apply(args=(False,), throw=True)
    with pytest.raises(TransactionRefused):
        run.apply(args=(True,), throw=True)
    assert (shop.count("notes"), shop.count("core.processed_jobs")) == (1, 1)


def test_handler_recovers_from_a_constraint_that_fails_in_a_read_only_block(shop):
    run_sql(shop.url, "ALTER TABLE notes ADD UNIQUE (note) INITIALLY DEFERRED")

    @shop.harness.job(shared=False)
    def run(session: orm.Session):
        session.execute(text(f"{INSERT}; {INSERT}"))
        block = session.begin_nested()
        session.execute(text("SET TRANSACTION READ ONLY"))
        with pytest.raises(DBAPIError, match="notes_note_key"):
            session.execute(text("SET CONSTRAINTS ALL IMMEDIATE"))
        block.rollback()
        session.execute(text(f"DELETE FROM notes; {INSERT}"))

    run.apply(throw=True)
    assert (shop.count("notes"), shop.count("core.processed_jobs")) == (1, 1)


def test_read_only_transaction_cannot_commit(database):
    with closing(psycopg2.connect(database)) as connection:
        connection.cursor().execute("SELECT core.set_tripwire(); SET TRANSACTION READ ONLY")
        with pytest.raises(psycopg2.errors.ReadOnlySqlTransaction):
            connection.commit()


def test_handler_checks_constraints_as_a_role_without_privileges(shop):
    shop.job(INSERT, "SET LOCAL ROLE pg_monitor; SET CONSTRAINTS ALL IMMEDIATE").apply(throw=True)
    assert shop.count("notes") == 1


def test_transaction_whose_constraints_are_immediate_from_the_start_is_protected(database):
    with closing(psycopg2.connect(database)) as connection:
        connection.cursor().execute("SET CONSTRAINTS ALL IMMEDIATE; SELECT core.set_tripwire()")
        with pytest.raises(psycopg2.errors.InvalidTransactionTermination):
            connection.commit()


def test_running_job_does_not_hold_up_an_index_build(shop):
    run_sql(shop.url, "CREATE TABLE other (n int)")

    @shop.harness.job(shared=False)
    def run(session: orm.Session):
        session.execute(text(INSERT))
        run_sql(f"{shop.url}?options=-clock_timeout%3D20s", "CREATE INDEX CONCURRENTLY ON other (n)")

    run.apply(throw=True)
    assert shop.count("notes") == 1


@pytest.mark.slow
def test_job_that_may_not_set_it_commits_and_notices_another_commit(shop, old_grants):
    deny_function(shop, old_grants)
    shop.job(INSERT, HIDDEN_RESET).apply(throw=True)
    assert shop.count("notes") == 1
    with pytest.raises(TransactionRefused, match="has ended while"):
        shop.job("SELECT 1; END").apply(throw=True)


def test_jobs_stop_after_a_downgrade_until_the_migration(shop):
    job = shop.job(INSERT)
    job.apply(throw=True)
    downgrade(shop.url, revision="0033")
    with suppress(Exception):  # a worker would run it again
        job.apply(throw=True)
    with pytest.raises(SchemaOutdated):
        job.apply(throw=True)
    shop.harness.migrate()
    job.apply(throw=True)
    assert shop.count("notes") == 2


def test_jobs_run_in_a_database_that_publishes_all_tables(shop):
    run_sql(shop.url, "CREATE PUBLICATION everything FOR ALL TABLES")
    shop.job(INSERT, "SET CONSTRAINTS ALL IMMEDIATE").apply(throw=True)
    assert shop.count("notes") == 1


def test_subscriber_can_commit_replicated_rows(shop):
    run_sql(shop.url, "SET session_replication_role = replica; INSERT INTO core.tripwires DEFAULT VALUES")
    assert shop.count("core.tripwires") == 1


def test_written_tables_include_the_applications_own_inbox(database):
    with closing(psycopg2.connect(database)) as connection, connection.cursor() as cursor:
        cursor.execute("CREATE TABLE inbox (n int); DELETE FROM core.inbox; SELECT core.set_tripwire()")
        assert read_locks(lambda sql: cursor.execute(sql) or cursor.fetchall()).written == {"public.inbox"}

"""The tripwire holds in nested jobs and for any role, and does no harm to older schemas or to replication."""

from contextlib import closing, suppress
from uuid import uuid4

import psycopg2
import pytest
from celery import Celery
from sqlalchemy import create_engine, make_url, orm, text

from harness import Harness
from harness.core.errors import TransactionRefused
from harness.db.drivers import unwrap
from harness.db.probes import read_locks
from harness.db.transaction import current_transaction
from harness.db.tripwire import Tripwire
from harness.store.migrations import downgrade
from tests.rigs.servers import run_sql

INSERT = "INSERT INTO notes VALUES ('a')"
#: Sent on the driver's own cursor.
RESTART = "ROLLBACK; BEGIN"
HIDDEN_RESET = "DO $$BEGIN EXECUTE 'RESET ' || 'ALL'; END$$"


class Shop:
    def __init__(self, url):
        self.url, self.engine = url, create_engine(make_url(url).set(drivername="postgresql+psycopg2"))
        self.harness = Harness(Celery(broker="memory://", set_as_current=False), sessions=self.engine)

    def job(self, *steps):
        """Return a job that runs each statement, and applies each job."""

        def run(session: orm.Session):
            for step in steps:
                if step is RESTART:
                    unwrap(current_transaction().raw).cursor().execute(RESTART)
                elif isinstance(step, str):
                    session.execute(text(step))
                else:
                    step.apply(throw=True)

        return self.harness.job(name=uuid4().hex, shared=False)(run)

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


@pytest.mark.parametrize("revision", ["0028", "0034"])
def test_nested_job_does_not_hide_a_rollback(shop, revision):
    downgrade(shop.url, revision=revision)
    with pytest.raises(TransactionRefused, match="has ended while"):
        shop.job(RESTART, shop.job(INSERT, HIDDEN_RESET), INSERT).apply(throw=True)
    assert shop.count("notes") == 0


def test_commit_needs_no_access_to_plpgsql_or_the_list_of_locks(database):
    run_sql(database, "REVOKE SELECT ON pg_locks FROM PUBLIC; REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
    tripwire = Tripwire()
    tripwire.schedule("core.set_tripwire")
    statements = [*tripwire.take_opening(), "CREATE TABLE notes (note text)", "SET LOCAL ROLE pg_signal_backend"]
    run_sql(database, "; ".join([*statements, *tripwire.get_closing()]))
    assert run_sql(database, "SELECT count(*) FROM notes") == [(0,)]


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


def test_job_on_an_older_schema_commits_and_notices_another_commit(shop):
    downgrade(shop.url, revision="0028")
    shop.job(INSERT, HIDDEN_RESET).apply(throw=True)
    assert shop.count("notes") == 1
    with pytest.raises(TransactionRefused, match="has ended while"):
        shop.job("SELECT 1; END").apply(throw=True)


def test_jobs_go_on_after_a_downgrade(shop):
    job = shop.job(INSERT)
    job.apply(throw=True)
    downgrade(shop.url, revision="0033")
    with suppress(Exception):  # a worker would run it again
        job.apply(throw=True)
    before = shop.count("notes")
    job.apply(throw=True)
    assert shop.count("notes") == before + 1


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

"""Migrations index a large or busy inbox without blocking its writers, and recover from an interrupted build."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import psycopg2
import pytest

from harness.schema import capabilities, index_builds, migrations, revisions
from harness.schema.migrations import LockTimeouts, MigrationBlocked
from tests.compat.migration.sessions import psql, report
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place
from tests.rigs.pgbouncer import PgBouncer
from tests.rigs.servers import run_sql
from tests.rigs.workers import until
from tests.schema.catalog import catalog

BEFORE = "0028"
WRITE = "UPDATE core.inbox SET attempts = attempts + 1 WHERE job_id = 'first'"
SNAPSHOT = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1"
IMPATIENT = LockTimeouts(lock_timeout=0.5, turn=0.5, tries=1)
#: Selects the session whose index build waits for another transaction.
BUILDER = """SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'virtualxid'
    AND starts_with(query, 'CREATE INDEX CONCURRENTLY')"""


class OldPlace(Place):
    """A database of an earlier release, with one waiting job."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self._fresh_indexes = catalog(self.database.engine, "core")["indexes"]
        self.wait("first")
        migrations.downgrade(url, revision=BEFORE)

    def assert_upgraded(self) -> None:
        assert migrations.current_revision(self.url) == revisions.newest_revision()
        assert self.run("SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid") == []
        assert catalog(self.database.engine, "core")["indexes"] == self._fresh_indexes


@pytest.fixture
def old(database: str) -> Iterator[OldPlace]:
    made = OldPlace(database)
    yield made
    made.database.dispose()


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_builds, "SMALL_TABLE", 0)


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as pool:
        yield pool


def write_during_build(place: Place) -> None:
    until(lambda: place.run(BUILDER), 60, "the build waits")
    run_sql(place.url, "SET lock_timeout = 1; UPDATE core.inbox SET attempts = 0 WHERE job_id = 'other'")


def interrupt_build(place: Place) -> None:
    with report(place.url, WRITE) as pid, pytest.raises(MigrationBlocked, match=rf"(?s)inbox_routes_idx.*pid {pid},"):
        migrations.upgrade(place.url, timeouts=IMPATIENT)
    assert migrations.current_revision(place.url) == BEFORE


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_large_inbox_accepts_writes_during_build(
    old: OldPlace, large: None, threads: ThreadPoolExecutor, driver: str
) -> None:
    url = old.database.url.set(drivername=f"postgresql+{driver}").render_as_string(hide_password=False)
    with report(old.url, SNAPSHOT):
        deploy = threads.submit(migrations.upgrade, url)
        write_during_build(old)
    deploy.result()
    old.assert_upgraded()


def test_small_inbox_accepts_writes_behind_a_running_job(old: OldPlace, threads: ThreadPoolExecutor) -> None:
    with report(old.url, WRITE):
        deploy = threads.submit(migrations.upgrade, old.url)
        write_during_build(old)
    deploy.result()
    old.assert_upgraded()


def test_small_idle_inbox_does_not_wait_for_snapshots(old: OldPlace) -> None:
    with report(old.url, SNAPSHOT):
        migrations.upgrade(old.url, timeouts=IMPATIENT)
    old.assert_upgraded()


def test_migration_does_not_wait_for_its_own_lock(old: OldPlace, monkeypatch: pytest.MonkeyPatch) -> None:
    """The inbox may outgrow the limit between being measured and being locked."""
    migrations.upgrade(old.url, revision="0031")
    lock_if_small = index_builds._lock_if_small

    def lock_and_grow(*arguments: Any) -> bool:
        is_locked = lock_if_small(*arguments)
        monkeypatch.setattr(index_builds, "SMALL_TABLE", 0)
        return is_locked

    monkeypatch.setattr(index_builds, "_lock_if_small", lock_and_grow)
    migrations.upgrade(old.url, timeouts=LockTimeouts(turn=5, tries=1))
    old.assert_upgraded()


def test_build_outlasts_the_role_timeouts(old: OldPlace, large: None, threads: ThreadPoolExecutor) -> None:
    settings = "-c statement_timeout=2s -c idle_in_transaction_session_timeout=2s -c lock_timeout=1s"
    url = old.database.url.update_query_dict({"options": settings}).render_as_string(hide_password=False)
    with report(old.url, SNAPSHOT):
        deploy = threads.submit(migrations.upgrade, url)
        until(lambda: deploy.done() or old.run(f"{BUILDER} AND query_start < now() - interval '2.5 s'"), 60)
    deploy.result()
    old.assert_upgraded()


def test_build_does_not_wait_for_the_deploy_that_waits_for_it(
    old: OldPlace, large: None, threads: ThreadPoolExecutor
) -> None:
    """A session that waits for a lock has a snapshot, and a concurrent build waits for every snapshot."""
    waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
    with report(old.url, WRITE):
        deploys = [threads.submit(migrations.upgrade, old.url, timeouts=LockTimeouts(tries=1)) for _ in range(2)]
        until(lambda: old.run(BUILDER) and old.run(waiting), 60, "one builds and one waits")
    for deploy in deploys:
        deploy.result()
    old.assert_upgraded()


def test_build_leaves_no_settings_in_pgbouncer(old: OldPlace, large: None, pgbouncer: PgBouncer) -> None:
    migrations.upgrade(pgbouncer.url)
    old.assert_upgraded()
    servers = [closing(psycopg2.connect(pgbouncer.url)) for _ in range(3)]
    with servers[0] as first, servers[1] as second, servers[2] as third:
        for cursor in (first.cursor(), second.cursor(), third.cursor()):
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() == ("0",)


def test_interrupted_build_is_ignored_and_then_replaced(old: OldPlace) -> None:
    interrupt_build(old)
    assert old.one("SELECT to_regclass('core.inbox_routes_idx') IS NOT NULL")
    with old.database.begin() as session:
        assert not capabilities.has(session, "core.inbox_routes_idx")
    migrations.upgrade(old.url)
    old.assert_upgraded()


def test_concurrent_script_replaces_an_interrupted_build(old: OldPlace, threads: ThreadPoolExecutor) -> None:
    interrupt_build(old)
    with closing(Shell(old.url)) as shell:
        script = shell("migrate", "--sql", "--concurrently").stdout
        assert "requires --sql" in shell("migrate", "--concurrently", code=2).stderr
    with report(old.url, SNAPSHOT):
        deploy = threads.submit(psql, old.url, script)
        write_during_build(old)
    deploy.result()
    old.assert_upgraded()


def test_default_script_runs_in_a_transaction_and_rejects_an_invalid_index(old: OldPlace) -> None:
    interrupt_build(old)
    script = f"BEGIN; {migrations.migration_sql(since=BEFORE)}"
    with pytest.raises(psycopg2.Error, match=r'run DROP INDEX CONCURRENTLY "core"\.inbox_routes_idx and migrate again'):
        run_sql(old.url, script)
    run_sql(old.url, 'DROP INDEX CONCURRENTLY "core".inbox_routes_idx')
    run_sql(old.url, script)
    old.assert_upgraded()

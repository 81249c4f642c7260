"""A migration behind a long transaction retries, reports the blocking session and does not stall workers."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy.exc import DBAPIError

from harness.schema import migrations, revisions
from harness.schema.migrations import LockTimeouts, MigrationBlocked
from tests.compat.migration.releases import with_migration
from tests.compat.migration.sessions import Workers, report
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

QUICK = LockTimeouts(lock_timeout=0.5, tries=3, pause=0.2, longest_pause=0.4)


@pytest.fixture
def next_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    def add(statements: str) -> None:
        folder = with_migration(tmp_path, statements).scripts
        for module in (migrations, revisions):
            monkeypatch.setattr(module, "scripts", lambda: folder)

    return add


NOVELTY = "ALTER TABLE {schema}.processed_jobs ADD COLUMN novelty integer"


def test_timeout_names_the_blocking_session(place: Place, next_release: Callable[[str], None]) -> None:
    next_release(NOVELTY)
    workers = Workers(place)
    with report(place.url) as pid, workers.running():  # they must continue while the report is still open
        with pytest.raises(MigrationBlocked, match="in 3 tries") as raised:
            migrations.upgrade(place.url, timeouts=QUICK)
        assert [blocker.pid for blocker in raised.value.blockers] == [pid]
        error_text = str(raised.value)
        assert (
            f"pid {pid}, application 'quarterly report', user harness, idle in transaction, transaction since"
            in error_text
        )
        assert f"SELECT pg_terminate_backend({pid})" in error_text
    assert migrations.current_revision(place.url) != "9001"
    assert place.run("SELECT 1 FROM information_schema.columns WHERE column_name = 'novelty'") == []


def test_migration_retries_until_the_lock_is_free(
    place: Place, next_release: Callable[[str], None], caplog: pytest.LogCaptureFixture
) -> None:
    next_release(NOVELTY)
    patient = LockTimeouts(lock_timeout=0.3, tries=500, pause=0.1, longest_pause=0.2)
    with ThreadPoolExecutor() as threads, report(place.url):
        deploy = threads.submit(migrations.upgrade, place.url, timeouts=patient)
        until(lambda: "try 1 of 500" in caplog.text, 60, "the first try has failed")
    deploy.result()
    assert migrations.current_revision(place.url) == "9001"


def test_timeout_releases_earlier_locks(place: Place, next_release: Callable[[str], None]) -> None:
    """Each attempt rolls back the work done before the timeout."""
    next_release("ALTER TABLE {schema}.inbox ADD COLUMN novelty text; " + NOVELTY)
    with report(place.url), pytest.raises(MigrationBlocked):
        migrations.upgrade(place.url, timeouts=QUICK)
    assert place.run("SELECT 1 FROM information_schema.columns WHERE column_name = 'novelty'") == []
    migrations.upgrade(place.url, timeouts=QUICK)
    assert len(place.run("SELECT 1 FROM information_schema.columns WHERE column_name = 'novelty'")) == 2


def test_other_errors_are_not_retried(place: Place, next_release: Callable[[str], None]) -> None:
    place.run("CREATE SEQUENCE tries")
    next_release("SELECT nextval('tries') / 0")
    with pytest.raises(DBAPIError, match="division by zero"):
        migrations.upgrade(place.url, timeouts=QUICK)
    assert place.one("SELECT last_value FROM tries") == 1


def test_migration_waits_for_concurrent_migration(place: Place, next_release: Callable[[str], None]) -> None:
    next_release(NOVELTY)
    turn = LockTimeouts(lock_timeout=0.1, tries=1, turn=120)
    waiting = "SELECT xact_start FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
    with ThreadPoolExecutor() as threads, report(place.url, "SELECT pg_advisory_xact_lock(7061995114)"):
        deploy = threads.submit(migrations.upgrade, place.url, timeouts=turn)
        first = until(lambda: place.run(waiting), 60, "the migration waits")
        until(lambda: place.run(waiting) not in ([], first), 60, "it waits on in a new transaction")
    deploy.result()
    assert migrations.current_revision(place.url) == "9001"


@pytest.mark.parametrize("isolation", ["read committed", "repeatable read", "serializable"])
def test_waiting_migration_sees_the_new_revision(
    place: Place, next_release: Callable[[str], None], isolation: str
) -> None:
    """Under any default isolation level, the second migration finds nothing to do."""
    name = place.one("SELECT current_database()")
    run_sql(place.url, f"ALTER DATABASE {name} SET default_transaction_isolation = '{isolation}'")
    next_release(NOVELTY + "; SELECT pg_sleep(0.5)")
    errors: list[BaseException] = []

    def deploy() -> None:
        try:
            migrations.upgrade(place.url, timeouts=QUICK)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=deploy) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert migrations.current_revision(place.url) == "9001"


def test_lock_timeout_exits_with_code_5(place: Place, next_release: Callable[[str], None]) -> None:
    before = migrations.current_revision(place.url)
    next_release(NOVELTY)
    shell = Shell(place.url)
    with report(place.url) as pid:
        refused = shell("migrate", "--lock-timeout", "2", "--tries", "1", code=5)
    assert f"pid {pid}, application 'quarterly report'" in refused.stderr
    assert re.search(rf"It is at {before} now\.", refused.stderr)
    assert "→ 9001" in shell("migrate").stdout
    shell.close()


def test_unprivileged_role_gets_the_blocking_pid(place: Place, next_release: Callable[[str], None]) -> None:
    next_release(NOVELTY)
    role = "owner_" + place.one("SELECT current_database()")
    run_sql(place.url, f"CREATE ROLE {role} LOGIN PASSWORD 'poor'")
    for table in place.run("SELECT tablename FROM pg_tables WHERE schemaname = 'core'"):
        run_sql(place.url, f"ALTER TABLE core.{table[0]} OWNER TO {role}")
    run_sql(place.url, f"GRANT ALL ON SCHEMA core TO {role}")
    poor = place.database.url.set(username=role, password="poor").render_as_string(hide_password=False)
    try:
        with (
            report(place.url) as pid,
            pytest.raises(MigrationBlocked, match=rf"pid {pid}, .*requires pg_read"),
        ):
            migrations.upgrade(poor, timeouts=QUICK)
    finally:
        run_sql(place.url, f"DROP OWNED BY {role} CASCADE")
        run_sql(place.url, f"DROP ROLE {role}")

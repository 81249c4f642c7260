"""Migrating with plain SQL, grants for an unprivileged role, and `migrate --check`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import psycopg2
import pytest
from sqlalchemy.engine import make_url

from harness.db.database import Database
from harness.schema import migrations, revisions
from harness.schema.migrations import grants
from tests.compat.migration.releases import this
from tests.compat.migration.scenario import Deployment, run_scenario
from tests.compat.migration.sessions import psql
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place
from tests.rigs.servers import run_sql
from tests.schema.catalog import catalog

KNOWN = revisions.revisions()


@pytest.mark.parametrize("schema", ["core", "elsewhere"])
def test_generated_sql_creates_the_same_tables(empty_database: str, schema: str) -> None:
    shell = Shell(empty_database, schema=schema)
    statements = shell("migrate", "--sql").stdout
    assert statements.startswith("SET lock_timeout = 3000;")
    assert migrations.current_revision(empty_database, schema) is None
    psql(empty_database, statements)
    assert migrations.current_revision(empty_database, schema) == KNOWN[-1]
    shell("migrate", "--check")
    migrations.upgrade(empty_database, "usual")
    engine = Database(empty_database).engine
    by_hand, usual = catalog(engine, schema), catalog(engine, "usual")
    engine.dispose()
    for name in usual:
        assert [row.replace(schema, "usual") for row in by_hand[name]] == usual[name], name
    triggers = run_sql(empty_database, "SELECT tgname FROM pg_trigger WHERE tgname = 'audit_log_append_only'")
    assert len(triggers) == 2
    again = shell("migrate", "--sql").stdout
    assert "CREATE" not in again
    psql(empty_database, again)
    shell.close()


def test_sql_is_generated_without_a_database() -> None:
    shell = Shell("postgresql://nobody@127.0.0.1:1/none")
    assert "CREATE TABLE core.processed_jobs" in shell("migrate", "--sql", "--from", "base").stdout
    assert "CREATE TABLE" not in shell("migrate", "--sql", "--from", KNOWN[-1], "--lock-timeout", "0.5").stdout
    assert "no migration path from 9999" in shell("migrate", "--sql", "--from", "9999", code=1).stderr
    assert "PostgreSQL is unavailable" in shell("migrate", "--sql", code=1).stderr
    assert "--from requires --sql" in shell("migrate", "--from", "base", code=2).stderr
    assert "mutually exclusive" in shell("migrate", "--sql", "--check", code=2).stderr
    shell.close()


def test_check_reports_the_schema_status(empty_database: str) -> None:
    shell = Shell(empty_database)
    release = {"schema": "core", "before": None, "newest": KNOWN[-1], "oldest": revisions.OLDEST}
    assert shell.json("migrate", "--check", code=1) == release | {"current": None, "status": "missing"}
    assert shell.json("migrate") == release | {"current": KNOWN[-1], "status": "up_to_date"}
    assert shell.json("migrate", "--check")["status"] == "up_to_date"
    shell.close()


def test_oldest_supported_revision_exists() -> None:
    assert revisions.OLDEST in KNOWN
    assert [revisions.get_schema_status(revision) for revision in (None, KNOWN[-1], "9999")] == [
        revisions.SchemaStatus.MISSING, revisions.SchemaStatus.UP_TO_DATE, revisions.SchemaStatus.AHEAD,
    ]  # fmt: skip


@pytest.fixture
def role(empty_database: str) -> Iterator[str]:
    """A login role with a name that needs quotes; it owns nothing."""
    name = f"Worker-{empty_database.rpartition('_')[2]}"
    run_sql(empty_database, f"CREATE ROLE \"{name}\" LOGIN PASSWORD 'poor'")
    yield name
    run_sql(empty_database, f'DROP OWNED BY "{name}"')
    run_sql(empty_database, f'DROP ROLE "{name}"')


def as_role(url: str, role: str) -> str:
    made = make_url(url).set(username=role, password="poor")
    return made.render_as_string(hide_password=False)


@pytest.mark.parametrize("schema", ["jobs"])
def test_documented_grants_are_sufficient(
    empty_database: str, redis_url: str, tmp_path: Path, role: str, schema: str
) -> None:
    shell = Shell(empty_database, schema=schema)
    shell("migrate")
    psql(empty_database, shell("migrate", "--grants", role).stdout)
    shell.close()
    url = as_role(empty_database, role)
    scene = Deployment(this(), url, redis_url, tmp_path, admin=empty_database, schema=schema)
    scene.prepare()
    run_sql(empty_database, f'GRANT SELECT, INSERT ON ledger, switch TO "{role}"')
    run_scenario(scene)
    for forbidden in (
        f"UPDATE {schema}.audit_log SET actor = 'mallory'",
        f"DELETE FROM {schema}.audit_log",
        f"TRUNCATE {schema}.processed_jobs",
        f"UPDATE {schema}.harness_version SET version_num = '0'",
        f"CREATE TABLE {schema}.mine (id int)",
        f"ALTER TABLE {schema}.inbox ADD COLUMN mine int",
    ):
        with pytest.raises(psycopg2.errors.InsufficientPrivilege, match=r"permission denied|must be owner"):
            run_sql(url, forbidden)
    poor = Shell(url, schema=schema)
    poor("migrate", "--check")
    poor.close()


def test_grants_are_minimal_and_complete(place: Place) -> None:
    """Every table has a GRANT, and none allows modifying the audit log."""
    granted = grants("core", "worker")
    tables = {name for (name,) in place.run("SELECT tablename FROM pg_tables WHERE schemaname = 'core'")}
    assert {match[1] for match in re.finditer(r" ON core\.(\w+) TO", "\n".join(granted))} == tables
    assert [line for line in granted if "UPDATE" in line and "audit" in line] == []

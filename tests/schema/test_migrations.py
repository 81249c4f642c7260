"""Migrations are reversible and produce the tables that `harness.schema.tables` defines."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest
from sqlalchemy import text

from harness.core.errors import ConfigError
from harness.db.database import Database
from harness.schema import migrations as migrate
from harness.schema.migrations import current_revision, downgrade, upgrade
from harness.schema.revisions import newest_revision, revisions
from harness.schema.tables import tables_of
from tests.rigs.dead_letters import Place
from tests.schema.catalog import CATALOG, catalog


@pytest.fixture
def empty(empty_database: str) -> Iterator[Place]:
    place = Place(empty_database)
    yield place
    place.database.dispose()


def test_models_and_migrations_are_the_same(empty: Place) -> None:
    upgrade(empty.url, "migrated")
    with empty.database.engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA modelled")
        indexed = connection.scalar(text("SELECT pg_get_functiondef('migrated.trigram_keys'::regproc)"))
        connection.exec_driver_sql(indexed.replace("migrated.", "modelled."))
        tables_of("modelled").metadata.create_all(connection)
    migrated, modelled = (catalog(empty.database.engine, schema) for schema in ("migrated", "modelled"))
    for name in CATALOG:
        assert migrated[name] == modelled[name], name
        assert len(migrated[name]) > 0
    assert len(migrated["columns"]) > 70


def test_populated_database_can_be_downgraded_and_upgraded(empty: Place) -> None:
    place = empty
    assert current_revision(place.url) is None
    upgrade(place.url)
    assert current_revision(place.url) == newest_revision()
    fresh = catalog(place.database.engine, "core")

    place.done("done")
    place.wait("waits")
    letter = place.dead("dead")
    from harness.maintenance.replay import discard

    discard(place.database, place.store, "billing", letter, "ann", place.events, "no need")
    upgrade(place.url)
    assert len(place.run("SELECT 1 FROM core.processed_jobs")) == 3

    downgrade(place.url)
    assert current_revision(place.url) is None
    assert catalog(place.database.engine, "core") == {name: [] for name in CATALOG}
    left = place.run("SELECT proname::text FROM pg_proc WHERE pronamespace = 'core'::regnamespace")
    assert left == []

    upgrade(place.url)
    assert catalog(place.database.engine, "core") == fresh
    assert place.one("SELECT count(*) FROM core.dead_letters") == 0
    assert place.dead("dead") == 1


@pytest.mark.slow
def test_concurrent_upgrades_succeed(empty: Place) -> None:
    errors: list[BaseException] = []
    start = threading.Barrier(3)

    def deploy() -> None:
        start.wait()
        try:
            upgrade(empty.url)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=deploy) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert current_revision(empty.url) == newest_revision()


@pytest.mark.slow
def test_schemas_migrate_independently(empty: Place) -> None:
    upgrade(empty.url, "one")
    upgrade(empty.url, "two")
    downgrade(empty.url, "one")
    assert (current_revision(empty.url, "one"), current_revision(empty.url, "two")) == (None, newest_revision())


@pytest.mark.parametrize("schema", ['a"b', "Core", "a-b", "", "1a", "a;b", "x" * 64])
def test_unsafe_schema_name_is_rejected(schema: str) -> None:
    with pytest.raises(ConfigError, match="plain"):
        upgrade("postgresql://nowhere/none", schema)


@pytest.mark.slow
def test_existing_schema_needs_no_create_privilege(empty: Place) -> None:
    role = f"poor_{empty.url.rpartition('/')[2]}"
    empty.run(f"CREATE ROLE {role} LOGIN PASSWORD 'poor'; CREATE SCHEMA core AUTHORIZATION {role}")
    try:
        poor = Database(empty.url).url.set(username=role, password="poor").render_as_string(hide_password=False)
        upgrade(poor)
        upgrade(poor)
        assert current_revision(poor) == newest_revision()
    finally:
        empty.run(f"DROP OWNED BY {role}; DROP ROLE {role}")


def test_files_are_named_after_their_revisions() -> None:
    """`revisions()` reads only the file names, whereas Alembic reads their contents."""
    script = migrate._script(migrate._config("core"))
    assert revisions() == [one.revision for one in script.walk_revisions()][::-1]
    assert script.get_current_head() == newest_revision()


@pytest.mark.process
def test_worker_imports_neither_alembic_nor_sentry() -> None:
    code = "import harness, harness.app, sys; print({'alembic', 'sentry_sdk'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "set()\n"

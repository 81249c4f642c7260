"""A migration takes only the locks that its docstring lists, and workers keep running."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from alembic.script import ScriptDirectory
from sqlalchemy import Connection, text

from alembic import command
from harness.schema import migrations, revisions
from tests.compat.migration.releases import with_migration, writable_by_current_code
from tests.compat.migration.sessions import Workers
from tests.rigs.dead_letters import Place
from tests.rigs.servers import Servers

#: Lock modes that block a worker's INSERT, UPDATE or DELETE.
STRONG = ("SHARE", "SHARE ROW EXCLUSIVE", "EXCLUSIVE", "ACCESS EXCLUSIVE")
_STATED = re.compile(r"(\w+) ((?:ACCESS EXCLUSIVE|SHARE ROW EXCLUSIVE|EXCLUSIVE|SHARE)(?! UPDATE))")
KNOWN = revisions.revisions()


def docstring(revision: str, scripts: Path) -> str:
    folder = ScriptDirectory(str(scripts))
    path = Path(folder.get_revision(revision).path)
    spec = importlib.util.spec_from_file_location("migration", path)
    assert spec is not None
    return spec.loader.get_source("migration").split('"""')[1]  # type: ignore[union-attr]


def declared_locks(revision: str, scripts: Path) -> set[tuple[str, str]]:
    """Return the locks that the migration's docstring declares. Fail if it has no declaration."""
    declaration = re.search(r"^Locks: (.+?)(?:\n\n|\Z)", docstring(revision, scripts), re.DOTALL | re.MULTILINE)
    assert declaration, f'{revision}: no paragraph "Locks: …" in its docstring'
    found = {(match[1], match[2]) for match in _STATED.finditer(" ".join(declaration[1].split()))}
    assert found or declaration[1].startswith("none"), f"{revision}: neither a lock nor none: {declaration[1]}"
    return found


def fill(place: Place) -> None:
    """Insert many fences, waiting jobs and dead letters."""
    place.run(
        "INSERT INTO core.processed_jobs (job_id, consumer, state)"
        " SELECT 'old-' || n, 'billing/pay', 'done' FROM generate_series(1, 50000) n"
    )
    with writable_by_current_code(place.url):
        for number in range(20):
            place.wait(f"waits-{number}")
            place.dead(f"dead-{number}")
    for table in ("inbox", "dead_letters"):
        names = "SELECT string_agg(column_name, ', ') FROM information_schema.columns WHERE table_schema = 'core'"
        columns = place.one(f"{names} AND table_name = '{table}' AND column_name NOT IN ('id', 'job_id')")
        place.run(
            f"INSERT INTO core.{table} (job_id, {columns}) SELECT 'many-' || n, {columns}"
            f" FROM (SELECT * FROM core.{table} ORDER BY id LIMIT 1) one, generate_series(1, 5000) n"
        )


def acquired_locks(place: Place, revision: str) -> set[tuple[str, str]]:
    """Return the strong locks that the migration to `revision` holds on existing tables when it ends."""
    before = {name for (name,) in place.run("SELECT tablename FROM pg_tables WHERE schemaname = 'core'")}
    query = text(
        "SELECT c.relname, l.mode FROM pg_locks l JOIN pg_class c ON c.oid = l.relation"
        " WHERE l.pid = pg_backend_pid() AND l.granted AND c.relnamespace = to_regnamespace('core')"
    )
    with place.database.engine.connect() as connection:
        command.upgrade(bound(connection), revision)
        rows = connection.execute(query).all()
        connection.rollback()
    modes = {(name, re.sub(r"(?<=[a-z])(?=[A-Z])", " ", mode.removesuffix("Lock")).upper()) for name, mode in rows}
    return {(name, mode) for name, mode in modes if name in before and mode in STRONG}


def bound(connection: Connection) -> migrations.Config:
    return migrations._bound(migrations._config("core"), connection)


@pytest.fixture
def next_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Path]:
    """Provide a function that appends a migration with the given statements, in this process only."""

    def add(statements: str, locks: str = "none on a table that was there.") -> Path:
        folder = with_migration(tmp_path, statements, locks=locks).scripts
        for module in (migrations, revisions):
            monkeypatch.setattr(module, "scripts", lambda: folder)
        return folder

    return add


@pytest.fixture(scope="module")
def growing(servers: Servers) -> Iterator[Place]:
    """A populated database that each test migrates to the revision before its own."""
    made = Place(servers.databases().make_empty())
    yield made
    made.database.dispose()
    servers.databases().drop(made.url)


@pytest.mark.parametrize("revision", KNOWN)
def test_migration_takes_only_declared_locks(growing: Place, revision: str) -> None:
    if before := KNOWN[: KNOWN.index(revision)]:
        migrations.upgrade(growing.url, revision=before[-1])
        if not growing.one("SELECT EXISTS (SELECT FROM core.processed_jobs)"):
            fill(growing)
    assert acquired_locks(growing, revision) == declared_locks(revision, revisions.scripts())


def test_workers_continue_during_migrations(empty_database: str, next_release: Callable[..., Path]) -> None:
    migrations.upgrade(empty_database, revision=revisions.OLDEST)
    place = Place(empty_database)
    fill(place)
    next_release("ALTER TABLE {schema}.processed_jobs ADD COLUMN novelty integer NOT NULL DEFAULT 0")
    workers = Workers(place)
    with workers.running():
        migrations.upgrade(place.url)
    assert migrations.current_revision(place.url) == "9001"
    place.database.dispose()


@pytest.mark.parametrize(
    ("statements", "lock"),
    [
        ("CREATE INDEX novelty_idx ON {schema}.processed_jobs (processed_at)", ("processed_jobs", "SHARE")),
        ("ALTER TABLE {schema}.inbox ADD COLUMN novelty text", ("inbox", "ACCESS EXCLUSIVE")),
        ("LOCK TABLE {schema}.dead_letters IN EXCLUSIVE MODE", ("dead_letters", "EXCLUSIVE")),
    ],
)
def test_undeclared_lock_is_detected(
    place: Place, next_release: Callable[..., Path], statements: str, lock: tuple[str, str]
) -> None:
    folder = next_release(statements)
    assert acquired_locks(place, "9001") == {lock}
    assert declared_locks("9001", folder) == set()


def test_declared_lock_is_parsed(next_release: Callable[..., Path]) -> None:
    folder = next_release("SELECT 1", "inbox ACCESS EXCLUSIVE, for a moment;\naudit_log SHARE ROW EXCLUSIVE.")
    assert declared_locks("9001", folder) == {("inbox", "ACCESS EXCLUSIVE"), ("audit_log", "SHARE ROW EXCLUSIVE")}

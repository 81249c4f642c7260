"""An application's Alembic leaves the harness's tables alone."""

from pathlib import Path

import pytest
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.runtime.environment import EnvironmentContext
from alembic.runtime.migration import MigrationContext
from sqlalchemy import MetaData, NullPool, create_engine

from harness.contrib.alembic import exclude_harness_tables
from harness.ops.checks.service import _find_missing_filter
from tests.ops.checks.rig import checked_app
from tests.rigs.workers import State


def test_filter_hides_only_the_harness_tables(state: State) -> None:
    state.sql("CREATE TABLE core.orders (id int); CREATE TABLE public.inbox (id int)")
    options = {"include_schemas": True, "include_name": exclude_harness_tables(lambda name, *_: name != "ledger")}
    with state.engine.connect() as connection:
        changes = compare_metadata(MigrationContext.configure(connection, opts=options), MetaData())
    assert sorted(table.fullname for _, table in changes) == ["core.orders", "inbox"]


def test_filter_hides_the_tables_when_their_schema_is_first_on_the_search_path(state: State) -> None:
    state.sql(f"ALTER DATABASE {state.engine.url.database} SET search_path = core")
    state.sql("CREATE TABLE core.orders (id int)")
    engine = create_engine(state.engine.url, poolclass=NullPool)
    with engine.connect() as connection, EnvironmentContext(Config(), None) as environment:  # type: ignore[arg-type]
        environment.configure(connection, include_name=exclude_harness_tables())
        changes = compare_metadata(environment.get_context(), MetaData())
    assert [table.name for _, table in changes] == ["orders"]


@pytest.mark.parametrize(
    ("schema", "source", "is_safe"),
    [
        ("core", "configure(target_metadata=m)", True),
        ("core", "configure(include_schemas=True)", False),
        ("core", "configure(include_schemas=True, include_name=exclude_harness_tables())", True),
        ("core", "configure(include_schemas=True, include_object=lambda o, name, *_: name != 'spatial')", False),
        ("core", "configure(include_schemas=True, include_object=lambda o, *_: o.schema in OURS)", True),
        ("jobs", "configure(include_schemas=True, include_name=exclude_harness_tables())", False),
        ("jobs", "configure(include_schemas=True, include_name=exclude_harness_tables(schema='jobs'))", True),
        ("public", "configure(target_metadata=m)", False),
    ],
)
def test_only_a_filter_for_the_harness_schema_counts(schema: str, source: str, is_safe: bool) -> None:
    assert (_find_missing_filter(source, schema) is None) == is_safe


def test_check_warns_about_a_missing_filter(database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "migrations").mkdir()
    with checked_app(database, "memory://") as checked:
        for more, verdict in (("", "warning"), (", include_name=exclude_harness_tables()", "ok")):
            (tmp_path / "migrations" / "env.py").write_text(f"context.configure(include_schemas=True{more})")
            assert checked.findings()["alembic-autogenerate"]["verdict"] == verdict

"""An application's Alembic leaves the harness's tables alone."""

from pathlib import Path

import pytest
from alembic.autogenerate import compare_metadata
from alembic.runtime.migration import MigrationContext
from sqlalchemy import MetaData

from harness.contrib.alembic import exclude_harness_tables
from tests.checks.rig import checked_app
from tests.rigs.workers import State


def test_filter_hides_only_the_harness_tables(state: State) -> None:
    state.sql("CREATE TABLE core.orders (id int); CREATE TABLE public.inbox (id int)")
    options = {"include_schemas": True, "include_name": exclude_harness_tables(lambda name, *_: name != "ledger")}
    with state.engine.connect() as connection:
        changes = compare_metadata(MigrationContext.configure(connection, opts=options), MetaData())
    assert sorted(table.fullname for _, table in changes) == ["core.orders", "inbox"]


def test_check_warns_about_a_missing_filter(database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "migrations").mkdir()
    with checked_app(database, "memory://") as checked:
        for more, verdict in (("", "warning"), (", include_name=exclude_harness_tables()", "ok")):
            (tmp_path / "migrations" / "env.py").write_text(f"context.configure(include_schemas=True{more})")
            assert checked.findings()["alembic-autogenerate"]["verdict"] == verdict

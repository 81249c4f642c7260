"""The `alembic` command in a checkout."""

import os
import subprocess
import sys

import pytest

from harness.schema.migrations import current_revision
from harness.schema.revisions import newest_revision
from tests.rigs.servers import run_sql
from tests.rigs.workers import ROOT


def alembic(folder, settings, *words):
    (folder / "celeryconfig.py").write_text(settings)
    command = [sys.executable, "-B", "-m", "alembic", "-c", str(ROOT / "alembic.ini"), *words]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HARNESS_")}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_upgrade_follows_celeryconfig_and_leaves_nothing_to_autogenerate(empty_database, tmp_path):
    settings = f"harness_database_url = {empty_database!r}\nharness_schema = 'jobs'"
    done = alembic(tmp_path, settings, "upgrade", "head")
    assert f"-> {newest_revision()}" in done.stderr
    assert current_revision(empty_database, "jobs") == newest_revision()
    checked = alembic(tmp_path, settings, "check")
    assert checked.returncode == 0, checked.stderr
    run_sql(empty_database, "DROP INDEX jobs.inbox_routes_idx; CREATE INDEX inbox_routes_idx ON jobs.inbox ((id + 1))")
    assert "inbox_routes_idx" in alembic(tmp_path, settings, "check").stdout


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(
    ("settings", "error"),
    [("", "Set harness_database_url"), ("harness_database_url = 'postgresql://127.0.0.1:1/x'", "Cannot connect")],
)
def test_unusable_database_stops_with_one_line(tmp_path, settings, error):
    done = alembic(tmp_path, settings, "upgrade", "head")
    [line] = done.stderr.splitlines()
    assert (done.returncode, line.startswith(error)) == (1, True)

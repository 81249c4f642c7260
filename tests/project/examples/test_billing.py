"""A copy of `examples/billing` passes its own tests and type checks, and charges once under the demo's faults."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from examples.billing_demo.faults import kill_worker
from examples.billing_demo.services import Billing
from tests.project.docs.pages import DOCS, blocks
from tests.rigs.advice import find_advice
from tests.rigs.workers import ROOT

EXAMPLE = ROOT / "examples" / "billing"
APPLICATION = sorted((EXAMPLE / "billing").glob("*.py"))


def run(folder, *command, **variables):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("HARNESS_", "CELERY_"))}
    arguments = [sys.executable, "-m", *command]
    done = subprocess.run(arguments, cwd=folder, env=inherited | variables, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return done.stdout


@pytest.fixture
def copy(tmp_path):
    return shutil.copytree(EXAMPLE, tmp_path / "project", ignore=shutil.ignore_patterns(".*", "__pycache__"))


def test_own_tests_pass(copy, database):
    plugins = [f"-pno:{name}" for name in ("valkey", "schemathesis", "django", "asyncio", "hypothesispytest")]
    assert re.search(r"\b\d+ passed in", run(copy, "pytest", "-q", *plugins, DATABASE_URL=database))


def test_migration_matches_the_models(copy, database):
    run(copy, "alembic", "upgrade", "head", DATABASE_URL=database)
    assert "No new upgrade operations" in run(copy, "alembic", "check", DATABASE_URL=database)


@pytest.mark.process
@pytest.mark.parametrize(
    ("command", "verdict"),
    [(["mypy", "--follow-imports=silent"], "no issues"), (["pyright", "--pythonpath", sys.executable], "0 errors")],
    ids=["mypy", "pyright"],
)
def test_strict_type_check_passes(copy, command, verdict):
    assert verdict in run(copy, *command, MYPYPATH=str(ROOT))


def test_application_is_short():
    assert sum(len(file.read_text().splitlines()) for file in APPLICATION) < 310


def test_guide_quotes_the_application():
    source = "".join(file.read_text() for file in APPLICATION)
    quoted = [
        block.text for block in blocks(DOCS / "howto" / "external-effects.md") if "examples/billing" in block.mark
    ]
    assert len(quoted) >= 3
    assert [part for text in quoted for part in text.strip().split("\n\n\n") if part not in source] == []


@pytest.mark.process
def test_demo_charges_each_customer_once():
    *table, last = run(ROOT, "examples.billing_demo").splitlines()
    assert last == "billing: ok wrong=0 plain_wrong=2", table
    assert [line for line in table if "(dead letter)" in line] == []
    assert [line.split("  ")[0] for line in table if "(wrong)" in line] == [
        "The broker loses its data",
        "Crash between the commit and the send",
    ]
    assert table[-1] == "After such a sweep, it has 0 wrong results."


def test_killed_worker_charges_once_without_a_broker(empty_database, tmp_path):
    """The demo uses Valkey, but the example's default is `harness://`."""
    with Billing(empty_database, "harness://", tmp_path) as service:
        service.start()
        kill_worker(service, service.start_worker())
        assert find_advice(service.read_logs()) == []
        assert service.sql("SELECT state FROM payments") == ["succeeded"] * 4
        assert [service.provider.count(each) for each in ("before", "created", "during", "after")] == [1] * 4

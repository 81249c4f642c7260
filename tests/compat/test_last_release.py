"""The last release's documented examples and `examples/` still work, but for the breaks in the changelog.

The release's own tests of its manual run them, with today's package and rigs.
"""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.compat.migration.releases import LAST, NoRelease, released
from tests.rigs.workers import ROOT

#: A test of the last release that a deliberate break fails -> words of that break's entry in the changelog.
BREAKS: dict[str, str] = {
    f"tests/project/docs/test_snippets.py::test_command_line_parses[docs/howto/from-plain-celery.md-{line}]": (
        "`harness adopt` and `track_observe` are gone"
    )
    for line in ("celery -A shop harness adopt", "celery -A shop harness adopt shop.credit_points")
}
#: What is taken from the release. Everything else is today's.
FROM_RELEASE = ("docs", "README.md", "examples", "tests/project/docs", "tests/project/examples")
CURRENT = ("harness", "alembic", "tests", "pytest_job_harness.py", "pyproject.toml")
DOCS = "tests/project/docs/test_"
EXAMPLES = {
    "guides": [f"{DOCS}snippets.py::test_python_snippets_run", f"{DOCS}snippets.py::test_command_line_parses"],
    "examples": ["examples", "tests/project/examples/test_demo_webhooks.py"],
    "recipes": [f"{DOCS}{name}.py" for name in ("fastapi", "replace", "replace_outbox", "sqlite_recipe", "tutorial")],
    "installations": [f"tests/project/examples/test_{name}.py" for name in ("readme", "demo", "billing")],
}


def replace_with(source, target):
    if source.is_dir():
        shutil.rmtree(target)
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("releases"))
    else:
        shutil.copy(source, target)


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    try:
        original, mixed = (released(LAST.name, tmp_path_factory.mktemp("release")).tree for _ in range(2))
    except NoRelease as error:
        pytest.skip(str(error))
    for name in CURRENT:
        replace_with(ROOT / name, mixed / name)
    for name in FROM_RELEASE:
        replace_with(original / name, mixed / name)
    return mixed


@pytest.mark.process
@pytest.mark.parametrize("kind", EXAMPLES)
def test_only_listed_breaks_fail(tree, kind):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-q", "-rfE", "--tb=short", *EXAMPLES[kind]]
    done = subprocess.run(
        command, cwd=tree, env=environment | {"PYTHONPATH": str(tree)}, capture_output=True, text=True
    )
    failed = set(re.findall(r"^(?:FAILED|ERROR) (tests/.+?|examples/.+?)(?: - .*)?$", done.stdout, re.MULTILINE))
    expected = {test for test in BREAKS if test.startswith(tuple(EXAMPLES[kind]))}
    assert (failed, done.returncode) == (expected, 1 if expected else 0), done.stdout + done.stderr


def test_changelog_has_each_break():
    newest = " ".join((ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split())
    assert [words for words in BREAKS.values() if words not in newest] == []

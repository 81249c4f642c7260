"""The version, and the GitHub workflows that test and publish it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import harness
from harness.ops.cli import harness as cli
from tests.compat.versions.lanes import LANES, PROJECT
from tests.project.automation import WORKFLOWS, read_matrix
from tests.rigs.workers import ROOT


def test_version_option_needs_no_app():
    assert CliRunner().invoke(cli, ["--version"]).output == f"celery-job-harness {harness.__version__}\n"


def test_changelog_starts_with_this_version():
    released = re.findall(r"^## (?!Unreleased)(.*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert released[0] == harness.__version__


def test_ci_runs_every_lane():
    entries = read_matrix("ci.yaml", "versions")["include"]
    assert entries == [{"lane": name, "postgres": lane.postgres or 18} for name, lane in LANES.items()]


def test_every_file_names_the_same_python():
    version = (ROOT / ".python-version").read_text().strip()
    assert PROJECT["requires-python"] == f">={version}"
    assert re.findall(r"Python :: (3\.\d+)", "\n".join(PROJECT["classifiers"])) == [version]
    for file in (ROOT / "Containerfile", WORKFLOWS / "ci.yaml"):
        assert set(re.findall(r"library/python:(3\.\d+)", file.read_text())) == {version}


@pytest.mark.process
@pytest.mark.parametrize(
    ("schema", "pattern"),
    [("github-workflows", "workflows/*"), ("dependabot", "dependabot.yml"), ("github-issue-forms", "ISSUE_TEMPLATE/*")],
)
def test_github_files_match_their_schema(schema, pattern):
    command = [Path(sys.executable).with_name("check-jsonschema"), "--builtin-schema", f"vendor.{schema}"]
    done = subprocess.run([*command, *WORKFLOWS.parent.glob(pattern)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout

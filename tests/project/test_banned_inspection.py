"""The files that may inspect the application are listed in pyproject.toml, and that list may only shrink."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
IGNORES = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["lint"]["per-file-ignores"]
EXEMPT = {path for path, rules in IGNORES.items() if "TID251" in rules and not path.startswith("!")}
#: Lower this when a file leaves the list. Never raise it.
EXEMPT_FILES = 31


def test_list_of_exempt_files_has_not_grown():
    assert len(EXEMPT) == EXEMPT_FILES


@pytest.mark.process
def test_exempt_files_are_exactly_those_that_use_a_banned_api():
    """This also finds a file that is exempted by a comment, or that no longer needs its place in the list."""
    options = ["--select=TID251", "--per-file-ignores=none:TID251", "--ignore-noqa", "--output-format=concise"]
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--quiet", *options, "harness"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert {line.partition(":")[0] for line in result.stdout.splitlines()} == EXEMPT, result.stderr
    signatures = {line.partition(":")[0] for line in result.stdout.splitlines() if "read_signature" in line}
    assert signatures == {"harness/core/hints.py"}, "an exempt file must use read_signature too"

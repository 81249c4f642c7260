"""`.ci/run` runs each step once, and fails if any of them does. Stubs stand in for the steps."""

import os
import re
import shutil
import subprocess

import pytest

from tests.rigs.workers import ROOT

pytestmark = pytest.mark.process

STUB = """#!/bin/sh
echo "$0 $*" | grep -qvF -e "$FAILING"
"""
PREPARATION = [".ci/install_servers", "make setup"]
CHECKS = ["make -k -j2 lint bytecode", ".ci/stranger"]
EXTENDED = "make test-extended WITHOUT=exhaustive"


@pytest.fixture
def run_ci(tmp_path):
    """Return a function that runs the script, and returns its exit code and the result of each step."""
    (folder := tmp_path / ".ci").mkdir()
    shutil.copy(ROOT / ".ci" / "run", folder)
    for name in ("install_servers", "stranger", "make"):
        (folder / name).write_text(STUB)
        (folder / name).chmod(0o755)

    def run(*arguments, failing="no such step"):
        env = {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}", "FAILING": failing}
        done = subprocess.run(["bash", folder / "run", *arguments], env=env, capture_output=True, text=True)
        summary = done.stdout.partition("ci: took")[2]
        return done.returncode, sorted(re.findall(r"^ci: '(.+)' (\w+) in \d+ s$", summary, re.MULTILINE))

    return run


@pytest.mark.parametrize(
    ("arguments", "steps"),
    [
        ([], [*PREPARATION, *CHECKS, EXTENDED]),
        (["1/3"], [*PREPARATION, *CHECKS, "make test-extended PART=1/3"]),
        (["2/3"], [*PREPARATION, "make test-extended PART=2/3"]),
    ],
    ids=["whole", "first part", "later part"],
)
def test_each_step_runs_once(run_ci, arguments, steps):
    assert run_ci(*arguments) == (0, [(step, "passed") for step in sorted(steps)])


@pytest.mark.parametrize("failing", [*CHECKS, EXTENDED])
def test_failed_check_fails_the_run_and_stops_no_other_step(run_ci, failing):
    steps = sorted([*PREPARATION, *CHECKS, EXTENDED])
    assert run_ci(failing=failing) == (1, [(step, "FAILED" if step == failing else "passed") for step in steps])


@pytest.mark.parametrize("arguments", [[], ["2/3"]], ids=["whole", "later part"])
@pytest.mark.parametrize("failing", PREPARATION)
def test_failed_preparation_fails_the_run_before_the_extended_tests(run_ci, failing, arguments):
    code, results = run_ci(*arguments, failing=failing)
    assert code == 1
    assert (failing, "FAILED") in results
    assert [step for step, _ in results if "test-extended" in step] == []

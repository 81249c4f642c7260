"""The cases that run a user's tests, from the start of pytest to its exit. Their size is the number of tests."""

import os
import subprocess
import sys
from collections.abc import Iterator

from benchmarks.processes import ROOT
from benchmarks.servers import Stage
from benchmarks.width.measure import Case, Timer, timed

TESTS = """
import os
import pytest
from benchmarks.apps import wide_plain

pytestmark = pytest.mark.parametrize("account", range(int(os.environ["BENCH_TESTS"])))

def test_plain(account):
    wide_plain.credit.apply([account], throw=True)

def test_run(harness_jobs, account):
    from benchmarks.apps.wide import credit
    from harness.testing import Completed
    assert harness_jobs.run(credit, account) == Completed()

def test_drain(harness_jobs, account):
    from benchmarks.apps.wide import credit
    credit.delay(account)
    assert len(harness_jobs.drain()) == 1
"""


def list_cases(stage: Stage, size: int) -> Iterator[Case]:
    """Yield a case for each way to run a job in a test."""
    (stage.folder / "test_wide.py").write_text(TESTS)
    (stage.folder / "pytest.ini").write_text("[pytest]\nharness_app = benchmarks.apps.wide:app\n")

    def run_tests(name: str) -> Timer:
        def work(count: int) -> None:
            command = [sys.executable, "-m", "pytest", "-q", "-x", f"test_wide.py::{name}"]
            environment = os.environ | {"BENCH_TESTS": str(count), "PYTHONPATH": str(ROOT)}
            done = subprocess.run(command, cwd=stage.folder, env=environment, capture_output=True, text=True)
            if done.returncode:
                raise RuntimeError(f"{name} failed: {done.stdout[-2000:]}")

        return timed(work)

    yield Case("harness_jobs.run()", size, run_tests("test_run"), run_tests("test_plain"))
    yield Case("harness_jobs.drain()", size, run_tests("test_drain"), run_tests("test_plain"))

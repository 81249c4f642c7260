"""No test is lost between the suites or their parts, and a run reports as it goes."""

import os
import re
import subprocess
import sys
from collections import Counter
from functools import cache

import pytest

from tests.project.automation import make, read_matrix
from tests.rigs.workers import ROOT
from tests.suites.durations import HEADER, STORED, read_durations
from tests.suites.schedule import parse_part
from tests.suites.selection import EXHAUSTIVE, get_file, is_repeat

CONFTEST = """
from tests.suites.plugin import add_options as pytest_addoption
from tests.suites.plugin import configure as pytest_configure
from tests.suites.plugin import mark_suites as pytest_collection_modifyitems
"""


@cache
def collect(target):
    """Return the IDs of the tests that a target of the Makefile runs."""
    commands = make("-n", "--old-file=.venv/.ready-for-test", target, "JOBS=0")
    commands = commands.replace(".venv/bin/python -m pytest", f'"{sys.executable}" -m pytest --collect-only -q')
    done = subprocess.run(["sh", "-ec", commands], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    return re.findall(r"^\S+\.py::.*", done.stdout, re.MULTILINE)


@pytest.fixture
def run_pytest(tmp_path):
    """Return a function that runs a project of three files, of which only `test_a.py` has a duration."""
    (tmp_path / STORED).parent.mkdir(parents=True)
    (tmp_path / STORED).write_text(f"{HEADER}\ntest_a.py extended 1 60.0\ntest_deleted.py extended 1 9.0\n")
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "pytest.ini").touch()
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(f"def test_{name}(): assert {name!r} != 'b', 'b is broken'")

    def run(*options):
        env = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest", "-v", "-p", "xdist", f"--basetemp={tmp_path / 'temp'}", *options]
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True).stdout

    return run


@pytest.mark.process
def test_short_and_extended_suites_together_equal_the_collection():
    short = collect("test")
    assert "tests/test_specification.py::test_duplicates_write_once[readme]" in short
    in_suites, collected = Counter(short + collect("test-extended")), Counter(collect("test-all"))
    assert list(collected - in_suites) == [], "in neither suite"
    assert list(in_suites - collected) == [], "in both suites, or not in `make test-all`"


@pytest.mark.process
def test_bare_pytest_selects_the_short_suite_and_says_so():
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert sorted(re.findall(r"^\S+\.py::.*", output, re.MULTILINE)) == sorted(collect("test"))
    assert "this is the short suite" in output


def test_exhaustive_list_names_existing_paths():
    listed = EXHAUSTIVE["rigs"] + [test for repeat in EXHAUSTIVE["repeats"] for test in repeat["tests"]]
    assert [test for test in listed if not (ROOT / get_file(test)).exists()] == []


@pytest.mark.process
def test_each_rule_for_repeats_matches_a_test():
    """A rule that outlives its tests' names would silently return them to CI."""
    collected = set(collect("test-all"))
    assert [
        rule for rule in EXHAUSTIVE["repeats"] if not any(is_repeat(test, collected, [rule]) for test in collected)
    ] == []


def test_only_variant_of_a_test_is_no_repeat():
    test = "tests/worker/test_rollout.py::test_new"
    assert is_repeat(f"{test}[rabbitmq-1]", {f"{test}[redis-1]"})
    assert not is_repeat(f"{test}[rabbitmq-1]", {f"{test}[rabbitmq-1]", f"{test}[redis-2]"})


def test_workflows_parts_are_balanced_and_run_each_file_once():
    seconds = {f"test_{number}.py": number % 17 for number in range(100)}
    parts = [parse_part(text).choose_files(seconds) for text in read_matrix("ci.yaml", "tests")["part"]]
    assert sorted(file for part in parts for file in part) == sorted(seconds)
    totals = [sum(map(seconds.get, part)) for part in parts]
    assert max(totals) - min(totals) <= 1


@pytest.mark.parametrize("text", ["0/3", "4/3", "1", "a/b", "1/0"])
def test_invalid_part_is_rejected(text):
    with pytest.raises(pytest.UsageError, match="such as 1/3"):
        parse_part(text)


@pytest.mark.process
def test_parallel_run_of_a_part_records_new_files_and_keeps_the_others(run_pytest, tmp_path):
    assert "1 failed, 1 passed" in run_pytest("-n", "2", "--part", "2/2", "--record-durations")
    stored = read_durations(tmp_path)
    assert [file for file, _ in stored] == ["test_a.py", "test_b.py", "test_c.py"]
    assert [duration.tests for duration in stored.values()] == [1, 1, 1]
    assert stored["test_a.py", "extended"].seconds == 60


@pytest.mark.process
def test_failure_is_printed_before_the_next_test_runs(run_pytest):
    output = run_pytest("-n", "1", "--live-failures")
    assert output.index("b is broken") < output.index("test_c.py::test_c")

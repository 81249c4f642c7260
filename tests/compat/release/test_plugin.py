"""The selection of a release's tests."""

import pytest

from tests.compat.release.plugin import find_changed, is_listed, read_patterns
from tests.rigs.workers import ROOT

OLD = "from a import b\nLIMIT = 1\ndef test_one(): assert b\ndef test_two(): assert LIMIT\n"


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("tests/jobs", True),
        ("tests/jobs/test_a.py", True),
        ("tests/jobs/test_a.py::test_b", True),
        ("tests/jobs/test_a.py::test_b[redis-*]", True),
        ("tests/job", False),
        ("tests/jobs/test_a.py::test", False),
        ("tests/jobs/test_a.py::test_b[rabbitmq-*]", False),
    ],
)
def test_pattern_matches_whole_names(pattern, expected):
    assert is_listed("tests/jobs/test_a.py::test_b[redis-1]", [pattern]) is expected


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (OLD + "def test_three(): ...\n", set()),
        (OLD.replace("assert b", "assert not b"), {"test_one"}),
        (OLD.replace("LIMIT = 1", "LIMIT = 2"), None),
        (None, None),
    ],
    ids=["test added", "test edited", "helper edited", "file deleted"],
)
def test_changed_tests_are_found(tmp_path, new, expected):
    (tmp_path / "test_a.py").write_text(OLD)
    (moved := tmp_path / "tests" / "moved").mkdir(parents=True)
    if new is not None:
        (moved / "test_a.py").write_text(new)
    assert find_changed(tmp_path / "test_a.py", tmp_path / "tests") == expected


@pytest.mark.parametrize(
    "file", sorted(ROOT.glob("tests/compat/releases/*/differences.toml")), ids=lambda file: file.parent.name
)
def test_differences_can_be_read(file):
    assert "tests/campaigns" in read_patterns(file)

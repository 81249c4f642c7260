"""Tests share code through rigs and helper modules, so that a test file can change without breaking another."""

import ast
import re

import pytest

from tests.rigs.workers import ROOT

#: The shipping tests share no helper with the specification: they run its tests again, on other fixtures.
RERUNS = {("tests/transaction/shipping/test_shipping.py", "test_specification")}


def find_imported_tests(source):
    """Return the test modules and test functions that the source imports."""
    if not re.search(r"(?<!def )\btest_", source):  # parsing every file would take seconds
        return set()
    imports = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Import | ast.ImportFrom)]
    return {name for node in imports for name in re.findall(r"\btest_\w+", ast.unparse(node))}


@pytest.mark.parametrize(
    "source",
    [
        "from tests.jobs.test_retry import fail",
        "from tests.jobs import (\n    classic,\n    test_retry as retry,\n)",
        "from .test_retry import fail",
        "def test_late():\n    import tests.jobs.test_retry",
    ],
)
def test_each_form_of_import_is_found(source):
    assert find_imported_tests(source) == {"test_retry"}


def test_nothing_imports_from_a_test_file():
    found = {
        (file.relative_to(ROOT).as_posix(), name)
        for folder in ("tests", "benchmarks")
        for file in (ROOT / folder).rglob("*.py")
        for name in find_imported_tests(file.read_text())
    }
    assert found == RERUNS, "Move what is shared into tests/rigs, or into a module beside the tests."

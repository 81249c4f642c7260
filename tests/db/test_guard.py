"""A job's transaction changes its phase only through the transitions of `TransactionGuard`."""

import re

from tests.rigs.workers import ROOT

ASSIGNMENT = re.compile(r"\bguard\.(active|committed|ended|phase|read_only|violation)(, [\w.]+)* \|?= ")


def test_no_other_module_assigns_the_state_of_a_guard():
    modules = (ROOT / "harness").rglob("*.py")
    assert [path.name for path in modules if ASSIGNMENT.search(path.read_text())] == []

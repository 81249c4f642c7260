"""The files that may inspect the application are listed in pyproject.toml and in the manual."""

import ast
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.project.patches import INSPECTIONS

ROOT = Path(__file__).resolve().parents[2]
IGNORES = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["lint"]["per-file-ignores"]
EXEMPT = {path for path, rules in IGNORES.items() if "TID251" in rules and not path.startswith("!")}
#: Lower this when a file leaves the list. Never raise it.
EXEMPT_FILES = 20
INSPECTING_MODULES = {"ast", "dis", "opcode"}
#: Ruff can ban an import, but not an attribute such as a frame's `f_locals`.
INSPECTING_NAMES = {
    *("get_referents", "get_referrers", "settrace", "settrace_all_threads", "setprofile", "f_locals"),
    *("getargvalues", "getasyncgenlocals", "getcoroutinelocals", "getgeneratorlocals"),
}


def inspects(source):
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names=names) if INSPECTING_MODULES & {each.name for each in names}:
                return True
            case ast.ImportFrom(module=module) if module in INSPECTING_MODULES:
                return True
            case ast.alias(name=name) | ast.Attribute(attr=name) | ast.Constant(value=name) if name in INSPECTING_NAMES:
                return True
    return False


def test_every_module_that_inspects_is_in_the_manual():
    package = ROOT / "harness"
    found = {file.relative_to(package).as_posix() for file in package.rglob("*.py") if inspects(file.read_text())}
    listed = {module for inspection in INSPECTIONS for module in inspection.modules}
    assert found - listed == set(), "See docs/decisions/0016-no-new-guesses.md and PATCHES.md."


@pytest.mark.parametrize(
    "source",
    [
        "import opcode",
        "def f():\n    from dis import Bytecode",
        "from gc import get_referrers as find",
        "threading.settrace(hook)",
        "error.__traceback__.tb_frame.f_locals",
        "getattr(frame, 'f_locals')",
    ],
)
def test_each_means_of_inspection_is_noticed(source):
    assert inspects(source)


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
    assert signatures == {"harness/arguments/hints.py"}, "an exempt file must use read_signature too"

"""ARCHITECTURE.md and the docstring of the base class name files and functions that exist."""

import ast
import re
from collections import Counter
from pathlib import Path

import pytest

from harness.schema.tables import tables_of

ROOT = Path(__file__).resolve().parents[2]
TEXT = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
#: A link, whose text may name a definition: [`Relay.step`](harness/relay/loop.py).
LINKS = sorted(set(re.findall(r"\[(?:`([^`]+)`|[^\]`]+)\]\(([^)#]+)(?:#[^)]*)?\)", TEXT)))


@pytest.mark.parametrize(("name", "path"), LINKS)
def test_links_point_to_named_definitions(name: str, path: str) -> None:
    file = ROOT / path
    assert file.exists()
    if name and name != file.name:
        assert name in _names(ast.parse(file.read_text(encoding="utf-8")))


def test_life_of_a_job_names_real_functions_and_tables() -> None:
    source = (ROOT / "harness/jobs/task.py").read_text(encoding="utf-8")
    life = ast.get_docstring(ast.parse(source))
    steps = re.findall(r"`([\w.]+)`\s+\((harness/[\w/]+\.py)\)", life)
    assert len(steps) == life.count("(harness/") >= 12
    for name, path in steps:
        test_links_point_to_named_definitions(name, path)
    tables = re.findall(r"table\s+`(\w+)`", life)
    assert [getattr(tables_of("core"), name).name for name in tables] == ["processed_jobs", "inbox", "dead_letters"]
    assert len(source.splitlines()) <= 400


def _names(body: ast.AST, prefix: str = "") -> set[str]:
    """The functions and classes of a module, and the methods of its classes as `Class.method`."""
    found = set()
    for node in ast.iter_child_nodes(body):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            found.add(prefix + node.name)
        if isinstance(node, ast.ClassDef):
            found |= _names(node, f"{node.name}.")
    return found


def test_no_folder_has_more_than_25_modules() -> None:
    counts = Counter(file.parent for file in (ROOT / "harness").rglob("*.py") if file.name != "__init__.py")
    assert [folder for folder, count in counts.items() if count > 25] == [], "Group the modules by subject."


def test_no_two_classes_share_a_name() -> None:
    """`DeadLetter` is also the released name of a Django model and of a schema of the HTTP API."""
    sources = (file.read_text(encoding="utf-8") for file in (ROOT / "harness").rglob("*.py"))
    counts = Counter(name for source in sources for name in re.findall(r"^class (\w+)", source, re.MULTILINE))
    assert [name for name, count in counts.items() if count > 1] == ["DeadLetter"]

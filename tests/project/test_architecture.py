"""ARCHITECTURE.md names files and functions that exist."""

import ast
import re
from pathlib import Path

import pytest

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


def _names(body: ast.AST, prefix: str = "") -> set[str]:
    """The functions and classes of a module, and the methods of its classes as `Class.method`."""
    found = set()
    for node in ast.iter_child_nodes(body):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            found.add(prefix + node.name)
        if isinstance(node, ast.ClassDef):
            found |= _names(node, f"{node.name}.")
    return found

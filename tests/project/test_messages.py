"""No message cites a page of the manual, which someone who has installed the wheel does not have."""

import ast
import re

from harness.settings import Settings
from tests.ops.cli.command_tree import ALL
from tests.rigs.workers import ROOT

PAGE = re.compile(r"(?<![\w/])docs/|\w\.md\b")


def list_strings(path):
    """Return a module's strings, without its docstrings."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]


def test_no_string_cites_a_page():
    # Only the generated reference shows the description of a setting.
    descriptions = {field.description for field in Settings.model_fields.values()}
    paths = [path for path in (ROOT / "harness").rglob("*.py") if PAGE.search(path.read_text())]
    assert {text for path in paths for text in list_strings(path) if PAGE.search(text)} - descriptions == set()


def test_no_help_cites_a_page():
    assert [path for path, command in ALL.items() if PAGE.search(command.help)] == []


def test_no_template_script_or_sql_function_cites_a_page():
    paths = [path for path in (ROOT / "harness").rglob("*") if path.suffix in (".html", ".js", ".sql")]
    assert [path.name for path in paths if PAGE.search(re.sub(r"(?m)^\s*--.*", "", path.read_text()))] == []

"""Messages mention a command either in full, ready to paste, or by name only.

A full command, such as `celery -A yourapp harness job 7`, is in backticks or ends its line. `with_app` substitutes the
app's name. A name is one word in backticks: "the `replay` command".
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from celery.bin.celery import celery
from click.shell_completion import split_arg_string

from harness.ops.cli.main import harness as commands

PACKAGE = Path(__file__).resolve().parents[2] / "harness"
#: The placeholder for an interpolated value.
FILLED = "{}"
WHOLE = re.compile(r"`celery -A yourapp ([^`]+)`|celery -A yourapp ([^\n]+)")
#: Not commands: a PostgreSQL application name, and the prefix that `with_app` replaces.
NAMES = ("harness migrate", "celery -A yourapp harness")
GROUPS = {name: command for name, command in commands.commands.items() if isinstance(command, click.Group)}
SUBCOMMANDS = [f"{group} {name}" for group, command in GROUPS.items() for name in command.commands]
#: The start of an incomplete command.
PART = re.compile(
    rf"\bharness ({'|'.join(commands.commands)})\b(?! ?=)"
    rf"|\b({'|'.join(SUBCOMMANDS)})\b"
    rf"|\bcelery (-A [\w{{]|…|({'|'.join(celery.commands)})\b)"
)


def texts_of(source: str) -> Iterator[tuple[int, str]]:
    """Find each string and its line. Docstrings are skipped unless they are a command's help."""
    tree = ast.parse(source)
    left_out: set[ast.AST] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr):
            left_out.add(node.value)
        elif isinstance(node, ast.JoinedStr):
            left_out |= {part for part in node.values if isinstance(part, ast.Constant)}
        elif isinstance(node, ast.FunctionDef) and any(map(is_command, node.decorator_list)):
            yield node.lineno, ast.get_docstring(node) or ""
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in left_out:
            yield node.lineno, node.value
        elif isinstance(node, ast.JoinedStr):
            parts = [str(part.value) if isinstance(part, ast.Constant) else FILLED for part in node.values]
            yield node.lineno, "".join(parts)


def is_command(decorator: ast.expr) -> bool:
    return isinstance(decorator, ast.Call) and ast.unparse(decorator.func).endswith((".command", ".group"))


def faults(text: str) -> list[str]:
    """Find the commands in a string that cannot be pasted."""
    if text in NAMES:
        return []
    found = [why for each in WHOLE.finditer(text) if (why := fault(each[1] or each[2]))]
    rest = WHOLE.sub("", text)
    return found + [f"not whole: {each[0]}" for each in PART.finditer(" ".join(rest.split()))]


def fault(line: str) -> str | None:
    """Explain why the words after `celery -A yourapp` are not a valid command."""
    command: click.Command = celery
    words = split_arg_string(line)
    while isinstance(command, click.Group) and words and words[0][0] not in "-{":
        name = words.pop(0)
        if name not in command.commands:
            return f"no command, or it does not end with its line: {line}"
        command = command.commands[name]
    if FILLED in line or line.split()[0] != "harness":  # an interpolated value may be several words
        return f"more than a command: {line}" if re.search(r"[.,;:]( |$)", line) else None
    try:
        command.make_context(command.name, words)
    except click.UsageError as error:
        return f"{error.format_message()}: {line}"
    return None


def test_mentioned_commands_are_complete() -> None:
    found = []
    for path in sorted(PACKAGE.rglob("*.py")):
        for number, text in texts_of(path.read_text(encoding="utf-8")):
            found += [f"{path.relative_to(PACKAGE.parent)}:{number}: {why}" for why in faults(text)]
    for path in sorted(PACKAGE.rglob("*.html")):
        text = re.sub("</?code>", "`", path.read_text(encoding="utf-8"))
        found += [f"{path.relative_to(PACKAGE.parent)}: {why}" for why in faults(text)]
    assert not found, "\n".join([__doc__ or "", *found])


@pytest.mark.parametrize(
    "text",
    [
        "see dead-letters list --status all",
        "Run `harness migrate`.",
        "run `celery … harness migrate`",
        "Use celery worker -P prefork",
        "Run celery -A yourapp harness migrate, and go on.",
        "Run celery -A yourapp harness migrate.",
        "See celery -A yourapp harness job {}.",
        "See celery -A yourapp harness jobs",
        "See celery -A yourapp harness inbox --blockt",
        "See celery -A {} harness check",
    ],
)
def test_incomplete_command_is_detected(text: str) -> None:
    assert faults(text)


@pytest.mark.parametrize(
    "text",
    [
        "Mend it, then: celery -A yourapp harness alerts retry",
        "Run `celery -A yourapp harness migrate`, and go on.",
        "The `replay` command does that.",
        "celery -A yourapp harness dead-letters {}",
    ],
)
def test_complete_command_is_accepted(text: str) -> None:
    assert not faults(text)

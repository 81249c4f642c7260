"""A new user finds the right command from `--help`, a wrong guess or `python -m harness`."""

import re
import runpy
import sys

import pytest
from click.testing import CliRunner

from harness.ops.cli import harness


def test_help_lists_each_command_once_with_the_everyday_ones_first():
    output = CliRunner().invoke(harness, ["--help"]).output
    listed = re.findall(r"^  ([a-z][a-z-]+)  +[A-Z]", output.partition("Everyday commands:")[2], re.MULTILINE)
    assert sorted(listed) == sorted(harness.commands)
    assert listed[:3] == ["dev", "status", "dead-letters"]


@pytest.mark.parametrize(
    ("word", "meant"),
    [
        ("replay", ["dead-letters replay"]),
        ("repaly", ["dead-letters replay"]),
        ("discard", ["dead-letters discard"]),
        ("retry", ["dead-letters retry", "alerts retry"]),
        ("dead_letters", ["dead-letters"]),
        ("DLQ", ["dead-letters"]),
        ("migarte", ["migrate"]),
    ],
)
def test_unknown_command_names_the_one_that_was_meant(word, meant):
    result = CliRunner().invoke(harness, [word, "1"])
    assert result.exit_code == 2
    assert re.findall(r"`celery -A \S+ harness (.*?)`", result.output) == meant


def test_word_that_resembles_no_command_gets_no_suggestion():
    assert CliRunner().invoke(harness, ["xyzzy"]).output.endswith("No such command 'xyzzy'.\n")


@pytest.mark.parametrize(
    ("arguments", "shown", "code"), [([], "--help", 2), (["--help"], "--help", 0), (["job", "a b"], "job 'a b'", 2)]
)
def test_running_the_package_says_how_commands_are_run(arguments, shown, code, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["harness", *arguments])
    monkeypatch.delitem(sys.modules, "harness.__main__", raising=False)
    with pytest.raises(SystemExit) as exited:
        runpy.run_module("harness", run_name="__main__")
    assert exited.value.code == code
    assert f" harness {shown}\n" in "".join(capsys.readouterr())


def test_help_summarises_each_command_as_its_own_help_does():
    output = " ".join(CliRunner().invoke(harness, ["--help"]).output.split())
    assert [name for name, each in harness.commands.items() if each.get_short_help_str(200) not in output] == []

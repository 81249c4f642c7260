"""A message about a missing package names the third-party requirement that pyproject.toml declares.

Installing this package by name could fetch an unrelated one from an index, so no message may suggest it.
"""

import re
from importlib.metadata import PackageNotFoundError

import pytest

from harness.ops.console import packages
from tests.compat.versions.lanes import PROJECT
from tests.ops.cli.conftest import Shell
from tests.rigs.workers import ROOT

EXTRAS = PROJECT["optional-dependencies"]


def test_install_commands_name_declared_third_party_requirements() -> None:
    declared = {line.partition(";")[0] for extra in EXTRAS.values() for line in extra if PROJECT["name"] not in line}
    source = "\n".join(file.read_text(encoding="utf-8") for file in (ROOT / "harness").rglob("*.py"))
    commands = re.findall(r"pip install((?: '[^']+')+| [^{\s]\S*)", source)
    suggested = {word.strip("'") for command in commands for word in command.split()}
    assert suggested
    assert suggested <= declared


def test_console_checks_every_package_of_its_extra() -> None:
    assert list(packages.REQUIREMENTS) == EXTRAS["console"]
    assert packages.find_missing() == []


def test_console_names_only_the_missing_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A FastAPI application already has some of them, and others in an older version."""

    def version(name):
        if name == "jinja2":
            raise PackageNotFoundError(name)
        return "0.120.0" if name == "fastapi" else "1.0"

    monkeypatch.setattr(packages, "version", version)
    shell = Shell("postgresql://ann@127.0.0.1:1/none")
    error = shell("console", code=1).stderr
    shell.close()
    assert error.rstrip().endswith("pip install 'fastapi>=0.173' 'jinja2>=3.1.2'")

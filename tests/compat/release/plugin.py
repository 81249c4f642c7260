"""Select a release's tests. This file is copied into the release's tree, so it imports nothing from `tests`."""

import ast
import tomllib
from fnmatch import fnmatchcase
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

#: The sections of differences.toml. Each maps a reason to the tests that it excuses.
SECTIONS = ("repository", "internals", "unreliable", "corrected")
#: Their tests run the release's pages and examples, which can be edited without editing a test.
EXAMPLES = ["examples", "tests/project/docs", "tests/project/examples"]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--differences", type=Path, help="the tests to leave out, and why")
    parser.addoption("--changed-in", type=Path, help="leave out the tests that this checkout still has unchanged")


def pytest_configure(config: pytest.Config) -> None:
    """Bind the removed internal names to None, so that the other tests of a file that imports one still run."""
    for path in tomllib.loads(config.getoption("differences").read_text())["removed"]:
        module, _, name = path.partition(":")
        setattr(import_module(module), name, None)


@cache
def read_patterns(file: Path) -> list[str]:
    listed = tomllib.loads(file.read_text())
    return [pattern for section in SECTIONS for patterns in listed.get(section, {}).values() for pattern in patterns]


def is_listed(node_id: str, patterns: list[str]) -> bool:
    """Match a folder, a file, a test or one case of a test. Only `*` is special."""
    globs = (pattern.replace("[", "[[]") + rest for pattern in patterns for rest in ("", "/*", "::*", "[[]*"))
    return any(fnmatchcase(node_id, glob) for glob in globs)


@cache
def find_changed(old: Path, folder: Path) -> set[str] | None:
    """Return the names of the edited and deleted tests of a file, or None if its helpers have changed too.

    The file may have moved to anywhere in `folder`.
    """
    kept = {ast.dump(node) for new in folder.rglob(old.name) for node in ast.parse(new.read_text()).body}
    body = ast.parse(old.read_text()).body
    lost = [node for node in body if ast.dump(node) not in kept and not isinstance(node, ast.Expr | ast.ImportFrom)]
    names = {getattr(node, "name", "") for node in lost}
    return names if all(name.startswith("test_") for name in names) else None


def _find_changed(path: Path, config: pytest.Config) -> set[str] | None:
    checkout, name = config.getoption("changed_in"), path.relative_to(config.rootpath)
    return find_changed(path, checkout / "tests") if checkout and not is_listed(name.as_posix(), EXAMPLES) else None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    name = collection_path.relative_to(config.rootpath).as_posix()
    if is_listed(name, read_patterns(config.getoption("differences"))):
        return True
    return (collection_path.match("test_*.py") and _find_changed(collection_path, config) == set()) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    patterns = read_patterns(config.getoption("differences"))

    def is_wanted(item: pytest.Item) -> bool:
        changed = _find_changed(item.path, config)
        is_changed = changed is None or getattr(item, "originalname", item.name) in changed
        return is_changed and not is_listed(item.nodeid, patterns)

    wanted = dict.fromkeys(filter(is_wanted, items))
    config.hook.pytest_deselected(items=[item for item in items if item not in wanted])
    items[:] = wanted

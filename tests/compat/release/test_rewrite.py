"""The rewriting of a release's tests."""

from pkgutil import resolve_name

import pytest

from tests.compat.release.__main__ import get_differences_file
from tests.compat.release.rewrite import Renames

RENAMES = Renames(
    modules={"harness.split": "harness.split.loop"},
    names={"harness.a:Old": "New", "harness.a:MOVED": "harness.split.b:MOVED"},
    attributes={"shared.turn": "acquire"},
)
RESOLVED = "__import__('pkgutil').resolve_name('harness.split.b')"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("from harness.a import Old, kept", "from harness.a import New as Old, kept"),
        ("from harness.a import (\n    Old as O,  # (why)\n)", "from harness.a import New as O"),
        ("  from harness.a import MOVED, kept", "  from harness.split.b import MOVED\n  from harness.a import kept"),
        ("from harness import split as s", "from harness.split import loop as s"),
        ('patch("harness.a.Old.run")', 'patch("harness.a.New.run")'),
        ('patch("harness.split.time")', 'patch("harness.split.loop.time")'),
        ('resolve_name("harness.a:MOVED")', 'resolve_name("harness.split.b:MOVED")'),
        ("harness.shared.turn()", "harness.shared.acquire()"),
    ],
)
def test_renamed_names_are_rewritten(old, new):
    assert RENAMES.rewrite(old) == new


@pytest.mark.parametrize(
    ("old", "new"),
    [("a.Old()", "a.New()"), ("a.MOVED", f"{RESOLVED}.MOVED"), ('set(a, "MOVED", 1)', f'set({RESOLVED}, "MOVED", 1)')],
)
def test_names_are_followed_through_an_imported_module(old, new):
    assert RENAMES.rewrite(f"from harness import a\n{old}") == f"from harness import a\n{new}"


@pytest.mark.parametrize("source", ["Wait.turn", "shared.turns", "harness.split.run()", "from harness.c import Old"])
def test_similar_names_are_kept(source):
    assert RENAMES.rewrite(source) == source


def test_listed_renames_lead_to_existing_names():
    renames = Renames.read(get_differences_file("20e8a7ea").with_name("renamed.toml"))
    located = [renames.locate(*path.split(":")) for path in renames.names]
    assert located
    assert [(module, name) for module, name in located if not hasattr(resolve_name(module), name)] == []

"""Values that programs compare against keep their released spelling. `test_surface.py` covers log event names."""

import json
from importlib import import_module
from pathlib import Path

import pytest
from celery.app.control import Inspect

from tests.compat.app import commands, responses
from tests.compat.migration.releases import RELEASED
from tests.compat.reshaped import RESHAPED
from tests.rigs.workers import ROOT


def read(release, section):
    return json.loads((Path(__file__).with_name("releases") / release / "values.json").read_text())[section]


@pytest.mark.parametrize(
    ("release", "section"),
    [(name, section) for name in RELEASED for section in ("commands", "requests") if read(name, section)],
)
def test_codes_and_values_are_kept(restore, release, section):
    harness = restore(release, RELEASED[release].revision)
    harness.migrate()
    old = {line: set(values) for line, values in read(release, section).items() if (release, line) not in RESHAPED}
    new = responses.describe(getattr(responses, f"run_{section}")(harness, old))
    assert not {line: (lost, new[line]) for line in old if (lost := old[line].difference(new[line]))}


@pytest.fixture(scope="module")
def enums():
    """The values of each enumeration. Most modules are loaded on first use, so this imports those that define one."""
    for file in (ROOT / "harness").rglob("*.py"):
        if "(StrEnum)" in file.read_text():
            import_module(".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"))
    return [set(values.split("|")) for values in responses.list_enums()]


@pytest.mark.parametrize("release", RELEASED)
def test_enum_values_are_kept(release, enums):
    assert not [old for old in read(release, "enums") if not any(set(old.split("|")) <= new for new in enums)]


def test_held_by_values_are_kept(restore, monkeypatch):
    expected = {"active": "at work", "reserved": "waits for a free process", "scheduled": "waits for its eta"}
    monkeypatch.setattr(Inspect, "query_task", lambda _, job_id: {state: {job_id: [state, {}]} for state in expected})
    harness = restore("c800b81", "0022")
    harness.migrate()
    assert commands.run(harness, "job unseen") == [{"state": "held", "held_by": expected}]

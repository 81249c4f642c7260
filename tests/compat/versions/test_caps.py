"""`make caps` names the requirements whose newest release is excluded, and the lanes cover each version of Sentry."""

import os

import pytest
from packaging.requirements import Requirement

from tests.compat.versions.caps import list_stale, read_runtime_requirements
from tests.compat.versions.lanes import LANES


@pytest.fixture
def index(tmp_path, monkeypatch):
    """Give pip a folder of releases as its only source."""
    for release in ("old-2.9", "old-3.1", "current-1.5", "current-2.0rc1"):
        (tmp_path / f"{release}-py3-none-any.whl").touch()
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))


@pytest.mark.process
def test_only_a_cap_below_the_newest_final_release_is_listed(index):
    assert list_stale(map(Requirement, ["old>=1,<3", "current<2", "uncapped>=1"])) == ["old<3,>=1 excludes 3.1"]


@pytest.mark.process
def test_requirement_that_cannot_be_looked_up_is_an_error(index):
    with pytest.raises(SystemExit, match="could not list the releases of missing"):
        list_stale([Requirement("missing<2")])


def test_runtime_requirements_include_the_extras_but_no_tools():
    names = {requirement.name for requirement in read_runtime_requirements()}
    assert names & {"sentry-sdk", "apprise", "mypy", "pytest-xdist"} == {"sentry-sdk", "apprise"}


def test_each_major_version_of_sentry_is_allowed_and_has_a_lane():
    [required] = [each for each in read_runtime_requirements() if each.name == "sentry-sdk"]
    pins = {pin.partition("==")[2] for lane in LANES.values() for pin in lane.pins if pin.startswith("sentry-sdk")}
    assert pins == {"2.41", "2.*", "3.*"}
    assert all(pin.replace("*", "999") in required.specifier for pin in pins)

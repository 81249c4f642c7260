"""The Makefile runs each campaign and benchmark by its name, and by its earlier target."""

import json
import re
from importlib.util import find_spec

import pytest

from tests.project.automation import make, read_matrix

pytestmark = pytest.mark.process


def list_names(listing):
    return re.findall(r"^  (?:make )?([\w-]+) ", make(listing), re.MULTILINE)


@pytest.mark.parametrize(("target", "listing"), [("campaign", "campaigns"), ("bench", "benchmarks")])
def test_listed_names_run_existing_modules(target, listing):
    names = list_names(listing)
    commands = make("-n", target, f"NAME={' '.join(names)}").splitlines()
    assert len(commands) == len(names) > 5
    assert all(find_spec(module) for module in re.findall(r"python -m (\S+)", "\n".join(commands)))
    assert not set(names) & set(list_names("help"))
    assert f"Run `make {listing}`" in make("-n", target, "NAME=misspelt")


def test_every_campaign_is_scheduled():
    assert "needs.list.outputs.names" in read_matrix("campaigns.yaml", "campaign")["name"]
    assert json.loads(make("--silent", "campaign-names")) == list_names("campaigns")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("bench ARGS=--quick", "-m benchmarks --quick && "),
        ("bench-scale ROWS=50", "-m benchmarks.scale --rows 50"),
        ("failover K=sentinel COUNT=100", "campaigns.failover --jobs 100 sentinel"),
        ("order BROKER=redis SEED=4", "campaigns.order --broker redis --seed 4"),
        ("soak MINUTES=1", "campaigns.soak --minutes 1"),
        ("soak SHAPE=production SIZE=2000", "campaigns.production --jobs 2000"),
        ("soak SHAPE=round", "SHAPE must be production"),
    ],
)
def test_earlier_targets_take_their_variables(words, expected):
    assert expected in make("-n", *words.split(), NAME="the-host")

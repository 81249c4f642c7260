"""Run a sample of the behaviours as plain tasks and as jobs. `make campaign NAME=differential` runs them all.

Set DIFFERENTIAL_SEED to try another sample.
"""

import functools
import os
import random
import re

import pytest

from tests.compat.differential.behaviour import load
from tests.compat.differential.comparison import compare
from tests.compat.differential.differences import DOCUMENTED, REFUSED, WARNED, explain
from tests.compat.differential.layers import LAYERS
from tests.compat.differential.stories import PROFILES, Setup, play
from tests.rigs.workers import ROOT

SAMPLE_SIZE = 10
#: Behaviours that have found a fault. Every sample has those that apply to its layer.
ALWAYS = {
    "keeps_status_in_hooks",
    "returns_row_to_hook",
    "returns_sqlmodel_rows",
    "reconnects",
    "returns_pydantic_model",
    "writes_from_thread",
    "writes_before_tenacity_repeats",
    "has_errors_swallowed_by_decorator",
    "is_skipped_by_before_start",
    "is_retried_by_before_start",
    # These resemble the jobs that get a warning.
    "retries_any_error",
    "marks_failure_and_returns",
    "is_repeated_by_tenacity",
}


def draw(layer):
    """Return the setup of a default job, and a sample of its behaviours. Half the layers get each profile."""
    seed = os.environ.get("DIFFERENTIAL_SEED", "1")
    profile = PROFILES[(int(seed) + list(LAYERS).index(layer)) % len(PROFILES)]
    names = load(layer, profile).keys()
    always = names & ALWAYS
    sample = random.Random(seed + layer).sample(sorted(names - always), SAMPLE_SIZE)
    return Setup(layer, profile, "bundled"), [*sorted(always), *sample]


@pytest.fixture(scope="module")
def find_unexplained(servers, tmp_path_factory):
    """Provide a function that runs a layer's sample once, and returns the differences by behaviour."""

    @functools.cache
    def find(layer):
        setup, sample = draw(layer)
        setups = (setup._replace(mode="plain"), setup)
        plain, job = (play(servers, tmp_path_factory.mktemp(str(each)), each, sample) for each in setups)
        return {name: [str(each) for each in compare(setup, name, plain, job) if not explain(each)] for name in sample}

    return find


@pytest.mark.parametrize("layer", LAYERS)
def test_jobs_behave_as_plain_tasks(find_unexplained, layer):
    found = [each for some in find_unexplained(layer).values() for each in some]
    assert not found, "\n".join(found)


@functools.cache
def read_page(page):
    return re.sub(r"\s+", " ", (ROOT / page).read_text())


@pytest.mark.parametrize("documented", DOCUMENTED, ids=lambda documented: documented.behaviours[0])
def test_manual_states_each_accepted_difference(documented):
    assert documented.sentence in read_page(documented.page)


def test_only_behaviours_with_a_documented_difference_get_a_warning():
    assert {name for row in WARNED for name in row.behaviours} <= {
        name for row in DOCUMENTED for name in row.behaviours
    }


def test_tables_name_existing_behaviours():
    known = {name for layer in LAYERS for profile in PROFILES for name in load(layer, profile)}
    assert {name for row in (*DOCUMENTED, *REFUSED, *WARNED) for name in row.behaviours} <= known

"""Everything that Celery offers is classified, and a slice of the comparison."""

from collections import Counter
from contextlib import closing

import pytest
from celery import Celery

from harness import Harness
from harness.core.errors import ConfigError
from harness.ops.checks.run import at_start
from tests.campaigns.parity.classes import DIFFERENCES, INDEPENDENT, INDEPENDENT_PREFIXES, PAGE, REJECTED, render_page
from tests.campaigns.parity.names import list_names
from tests.campaigns.parity.run import PROFILES, compare


def test_every_name_has_one_class():
    """After a new release of Celery or kombu, add each new name to a probe, a profile or `classes.py`."""
    names = list_names()
    independent = INDEPENDENT | {name for name in names if name.startswith(INDEPENDENT_PREFIXES)}
    same = set().union(*(profile.names for profile in PROFILES.values()))
    listed = [name for difference in DIFFERENCES for name in difference.names]
    classes = Counter([*independent, *same, *REJECTED, *listed])
    assert {name: classes[name] for name in names if classes[name] != 1} == {}


def test_reference_lists_the_differences():
    assert PAGE.read_text(encoding="utf-8") == render_page(), "run: python -m tests.campaigns.parity.classes"


@pytest.mark.parametrize("name", REJECTED)
def test_rejected_name_stops_the_worker(database, name):
    app = Celery("shop", broker="harness://", set_as_current=False)
    app.conf.update(REJECTED[name])
    harness = Harness(app, database_url=database)
    with closing(app), closing(harness), pytest.raises(ConfigError, match="broker-support"):
        at_start(harness)


@pytest.mark.parametrize("profile", ["defaults", "names"])
def test_program_behaves_as_on_redis(servers, tmp_path, profile):
    assert [*compare(servers, profile, tmp_path)] == []

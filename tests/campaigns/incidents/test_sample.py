"""A sample of the incidents, which covers the stand-in and beat's own reports."""

import pytest

from tests.campaigns.incidents.__main__ import play
from tests.campaigns.incidents.service import Setup


@pytest.mark.parametrize(
    ("name", "setup"),
    [("workers_die", Setup("jobs", "redis", 1)), ("named_queues_only", Setup("tracked", "harness", 1))],
    ids=str,
)
def test_incident_notifies_exactly_what_it_should(servers, tmp_path, name, setup):
    assert play(servers, name, setup, tmp_path) is None

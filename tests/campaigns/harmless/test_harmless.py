"""A slice of the campaign. It compares no times, but each fault lasts until all of its tasks have ended."""

import pytest

from tests.campaigns.harmless.run import play
from tests.campaigns.runner.command import Run


@pytest.mark.parametrize(
    ("broker", "pool", "faults"),
    [
        ("redis", "prefork", ["undisturbed", "stopped", "silent", "locked", "killed-child"]),
        ("redis", "gevent", ["killed-worker"]),
        pytest.param("rabbitmq", "threads", ["undisturbed", "slow", "restart"], marks=pytest.mark.rabbitmq),
    ],
)
def test_line_changes_nothing_for_plain_tasks(servers, tmp_path, broker, pool, faults):
    report = play(Run(servers, broker, tmp_path), pool, faults, is_timed=False)
    assert report.broken == {}
    assert report.counts["tasks"] > 100

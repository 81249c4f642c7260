"""A short run of the restart campaign: all work resumes without intervention."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.restarts.run import Restart, restarts
from tests.campaigns.runner.command import Run
from tests.rigs.servers import Servers


@pytest.mark.parametrize(
    ("broker", "plan"),
    [
        pytest.param("rabbitmq", (Restart("broker"),), marks=pytest.mark.rabbitmq),
        pytest.param("redis", (Restart("broker", kill=False), Restart("database")), marks=pytest.mark.redis),
        pytest.param("redis that forgets", (Restart("broker"),), marks=pytest.mark.redis),
    ],
)
def test_all_workloads_survive_restarts(
    servers: Servers, broker: str, plan: tuple[Restart, ...], tmp_path: Path
) -> None:
    """A broker without persistence may lose directly sent jobs, but the relay republishes those in the inbox."""
    report = restarts(Run(servers, broker, tmp_path, seed=5), plan, min_jobs=35)
    assert report.broken == {}
    assert report.counts["jobs"] > 30

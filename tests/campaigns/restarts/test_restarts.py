"""A short run of the restart campaign: all work resumes without intervention."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.restarts.run import Restart, restarts
from tests.rigs.servers import Servers


@pytest.mark.parametrize(
    ("kind", "plan", "forgets"),
    [
        pytest.param("rabbitmq", (Restart("broker"),), False, marks=pytest.mark.rabbitmq),
        pytest.param("redis", (Restart("broker", kill=False), Restart("database")), False, marks=pytest.mark.redis),
        pytest.param("redis", (Restart("broker"),), True, marks=pytest.mark.redis),
    ],
)
def test_all_workloads_survive_restarts(
    servers: Servers, kind: str, plan: tuple[Restart, ...], forgets: bool, tmp_path: Path
) -> None:
    """A broker that forgets what it had loses what it alone had; the inbox sends again what was its own."""
    found = restarts(servers, kind, tmp_path, plan, seed=5, least=35, forgets=forgets)
    verdict = found.verdict
    assert (verdict.lost, verdict.doubled, verdict.stuck, verdict.violations) == ([], [], [], [])
    assert found.traces.misfits == []
    assert found.dead == [], "a worker ended"
    assert len(found.resumed) == len(plan)
    assert verdict.jobs > 30

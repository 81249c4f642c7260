"""A short run of the restart campaign: all work resumes without intervention."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.restarts.run import Restart, restarts
from tests.rigs.servers import Servers


@pytest.mark.parametrize(
    ("kind", "plan", "volatile"),
    [
        pytest.param("rabbitmq", (Restart("broker"),), False, marks=pytest.mark.rabbitmq),
        pytest.param("redis", (Restart("broker", kill=False), Restart("database")), False, marks=pytest.mark.redis),
        pytest.param("redis", (Restart("broker"),), True, marks=pytest.mark.redis),
    ],
)
def test_all_workloads_survive_restarts(
    servers: Servers, kind: str, plan: tuple[Restart, ...], volatile: bool, tmp_path: Path
) -> None:
    """A broker without persistence may lose directly sent jobs, but the relay republishes those in the inbox."""
    found = restarts(servers, kind, tmp_path, plan, seed=5, min_jobs=35, volatile=volatile)
    findings = found.findings
    assert (findings.lost, findings.doubled, findings.stuck, findings.violations) == ([], [], [], [])
    assert found.traces.mismatches == []
    assert found.dead == [], "a worker died"
    assert len(found.resumed) == len(plan)
    assert findings.jobs > 30

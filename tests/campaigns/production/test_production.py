"""A short run of the production campaign, and tests that its checks detect faults."""

from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.campaigns.production.load import Load, Shape
from tests.campaigns.production.run import soak
from tests.campaigns.production.tasks import TABLES
from tests.campaigns.production.trends import TITLES, Sample, plot, worsened
from tests.campaigns.runner.command import Run
from tests.rigs.servers import Servers
from tests.rigs.workers import State


@pytest.mark.redis
def test_short_production_soak_accounts_for_every_job(servers: Servers, tmp_path: Path) -> None:
    shape = Shape(jobs=1200, tenants=300, window=120, longest_countdown=1, lease=6)
    result = soak(Run(servers, "redis", tmp_path, seed=3), shape)
    assert {name: jobs for name, jobs in result.findings.items() if jobs} == {}
    assert len(result.kills) == 2
    assert result.pruned > 0
    assert any(sample.snapshot for sample in result.samples)
    drawn = ElementTree.fromstring(plot(result.samples, result.kills))
    assert len(drawn.findall("{*}polyline")) == len(TITLES)


def test_check_finds_each_broken_promise(state: State) -> None:
    state.sql(TABLES)
    state.sql("""
        INSERT INTO effects (number, key, early, overlapped) VALUES
            (1, NULL, false, false), (1, NULL, false, false), (2, NULL, true, false), (3, NULL, false, true),
            (5, 'k', false, false), (4, 'k', false, false)""")
    load = Load(None, state, Shape(jobs=20), seed=0)  # type: ignore[arg-type]
    load.sent = 6
    found = {name: sorted(jobs) for name, jobs in load.check().items() if jobs}
    assert found == {
        "lost": [0],
        "doubled": [1],
        "early": [2],
        "overlapped": [3],
        "out_of_order": [4],
        "lost_leaves": [0],
        "lost_reminders": ["-1", "-2"],
    }


@pytest.mark.parametrize("name", TITLES)
def test_drift_is_reported(name: str) -> None:
    steady = [Sample(second, second / 100, 400, 4, 500, 300, False) for second in range(100)]
    assert worsened(steady) == []
    factor = 0.5 if name == "throughput" else 2
    drifting = [replace(one, **{name: getattr(one, name) * factor}) if one.done > 0.78 else one for one in steady]
    [line] = worsened(drifting)
    assert line.startswith(TITLES[name])

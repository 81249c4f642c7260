"""One short scenario of the failover campaign."""

from pathlib import Path

import pytest

from tests.campaigns.failover.postgresql import writer_becomes_reader
from tests.campaigns.failover.rig import FailoverRig
from tests.campaigns.runner.command import Run
from tests.rigs.servers import Servers


@pytest.mark.redis
def test_workers_leave_demoted_primary(servers: Servers, tmp_path: Path) -> None:
    with FailoverRig(Run(servers, "redis", tmp_path), jobs=40) as rig:
        writer_becomes_reader(rig, seconds=3)
        result = rig.finish()
    assert result.is_clean, result
    assert result.runs == 48

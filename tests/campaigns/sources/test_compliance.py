"""A short run of the sources campaign: a killed receiver and a database outage for each kind of source."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.campaigns.sources.cases import FailureCounts, Rig, database_away, killed
from tests.campaigns.sources.kinds import KINDS
from tests.rigs.servers import Servers


@pytest.mark.parametrize(
    "broker", [pytest.param("redis", marks=pytest.mark.redis), pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)]
)
def test_every_message_is_accounted_for(broker: str, servers: Servers, tmp_path: Path) -> None:
    """The kinds run concurrently, because each mostly waits for a redelivery."""
    places: list[Rig] = []
    try:
        for kind, sender in KINDS.items():
            if sender.broker == broker:
                (tmp_path / kind).mkdir()
                places.append(Rig(kind, servers, tmp_path / kind))
        with ThreadPoolExecutor(len(places)) as threads:
            found = dict(zip([rig.kind for rig in places], threads.map(_run, places), strict=True))
        assert found == dict.fromkeys(found, FailureCounts())
    finally:
        for rig in places:
            rig.close()


def _run(rig: Rig) -> FailureCounts:
    rig.receiver.start()
    return killed(rig, ["take_committed"]) + database_away(rig)

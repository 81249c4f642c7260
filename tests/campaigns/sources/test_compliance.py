"""A short run of `make sources`: a killed receiver and a database outage for each kind of source."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.campaigns.sources.cases import Figures, Place, database_away, killed
from tests.campaigns.sources.kinds import KINDS
from tests.rigs.servers import Servers


@pytest.mark.parametrize(
    "broker", [pytest.param("redis", marks=pytest.mark.redis), pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)]
)
def test_every_message_is_accounted_for(broker: str, servers: Servers, tmp_path: Path) -> None:
    """All kinds side by side: most of the time each waits for a message to come again."""
    places: list[Place] = []
    try:
        for kind, sender in KINDS.items():
            if sender.broker == broker:
                (tmp_path / kind).mkdir()
                places.append(Place(kind, servers, tmp_path / kind))
        with ThreadPoolExecutor(len(places)) as threads:
            found = dict(zip([place.kind for place in places], threads.map(_run, places), strict=True))
        assert found == dict.fromkeys(found, Figures())
    finally:
        for place in places:
            place.close()


def _run(place: Place) -> Figures:
    place.receiver.start()
    return killed(place, ["take_committed"]) + database_away(place)

import pytest

from tests.delivery.running import Runner
from tests.rigs.dead_letters import Place


@pytest.fixture
def runner(place, monkeypatch):
    return Runner(place, monkeypatch)


@pytest.fixture
def restricted_runner(database, old_grants, monkeypatch):
    """Return a runner whose role may not use leases."""
    runner = Runner(place := Place(database), monkeypatch)
    place.database.dispose()
    old_grants()
    yield runner
    place.database.dispose()

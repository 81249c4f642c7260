import pytest

from harness.store.migrations import upgrade
from harness.store.revisions import OLDEST
from tests.delivery.running import Runner
from tests.rigs.dead_letters import Place


@pytest.fixture
def runner(place, monkeypatch):
    return Runner(place, monkeypatch)


@pytest.fixture
def unmigrated_runner(empty_database, monkeypatch):
    """Return a runner on the oldest supported schema."""
    upgrade(empty_database, revision=OLDEST)
    place = Place(empty_database)
    yield Runner(place, monkeypatch)
    place.database.dispose()

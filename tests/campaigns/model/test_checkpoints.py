"""The checkpoint protocol keeps its promises, and breaks one without each of its safeguards."""

import pytest

from tests.campaigns.model.checkpoints import BAD, DESIGN, search


@pytest.mark.parametrize("world", DESIGN, ids=lambda world: world.name)
def test_design_satisfies_all_invariants(world):
    broken, states, way = search(world)
    assert not broken, "\n".join([broken, *way])
    assert states > 500


@pytest.mark.parametrize(("world", "promise"), BAD, ids=[world.name for world, _ in BAD])
def test_missing_safeguard_breaks_its_promise(world, promise):
    assert search(world, (promise,))[0] == promise

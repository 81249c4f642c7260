"""Locks of keys: the design keeps every promise; each known-bad variant breaks the one that it should."""

from dataclasses import replace

import pytest

from tests.campaigns.model.key_locks import BAD, DESIGN, Variant, World, search


@pytest.mark.parametrize("world", DESIGN, ids=lambda world: world.name)
def test_design_satisfies_all_invariants(world: World) -> None:
    broken, states, way = search(world)
    assert not broken, "\n".join([broken, *way])
    assert states > 500, "the world is too small to mean anything"


@pytest.mark.parametrize(("world", "promise"), BAD, ids=[world.name for world, _ in BAD])
def test_known_bad_variant_violates_its_invariant(world: World, promise: str) -> None:
    broken, _, way = search(world, (promise,))
    assert broken == promise
    assert len(way) > 2
    assert not search(replace(world, variant=Variant()))[0], "the design survives the same world"

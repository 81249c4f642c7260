"""The main model satisfies its invariants, and each known-bad variant violates the expected one."""

from __future__ import annotations

import pytest

from .search import search
from .spec import TERMINATES, World
from .worlds import BAD, DESIGN


@pytest.mark.parametrize("world", DESIGN, ids=lambda world: world.name)
def test_design_satisfies_all_invariants(world: World) -> None:
    result = search(world)
    assert not result.broken, str(result)
    assert result.states > 2_000, "the world is too small to mean anything"
    assert result.quiescent > 0


@pytest.mark.parametrize(("world", "invariant"), BAD, ids=[world.name for world, _ in BAD])
def test_known_bad_variant_violates_its_invariant(world: World, invariant: str) -> None:
    result = search(world, look_for=(invariant,))
    assert result.broken == invariant, str(result)
    assert len(result.trace) > 1 or invariant == TERMINATES, "the counterexample has no steps"


@pytest.mark.parametrize(("world", "invariant"), BAD, ids=[world.name for world, _ in BAD])
def test_design_holds_within_bounds_of_each_variant(world: World, invariant: str) -> None:
    design = World(**{**vars(world), "variant": type(world.variant)()})
    result = search(design)
    assert not result.broken, str(result)

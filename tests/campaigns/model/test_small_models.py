"""Each small model satisfies its invariants, and each known-bad variant violates the expected one."""

from dataclasses import replace

import pytest

from tests.campaigns.model import cancellation, checkpoints, contents, key_locks, leases, limits, order, outside, unique
from tests.campaigns.model.__main__ import SMALL

#: A search must visit more states than this to be meaningful.
MIN_STATES = {
    cancellation: 500,
    checkpoints: 500,
    contents: 2_000,
    key_locks: 500,
    leases: 500,
    limits: 2_000,
    order: 2_000,
    unique: 2_000,
    outside: 500,
}
DESIGNS = [
    pytest.param(model, world, id=f"{name}: {world.name}") for name, model in SMALL.items() for world in model.DESIGN
]
VARIANTS = [
    pytest.param(model, world, invariant, id=f"{name}: {world.name}")
    for name, model in SMALL.items()
    for world, invariant in model.BAD
]


@pytest.mark.parametrize(("model", "world"), DESIGNS)
def test_design_satisfies_all_invariants(model, world):
    broken, states, path = model.search(world)
    assert not broken, "\n".join([broken, *path])
    assert states > MIN_STATES[model]


@pytest.mark.parametrize(("model", "world", "invariant"), VARIANTS)
def test_known_bad_variant_violates_its_invariant(model, world, invariant):
    broken, _, path = model.search(world, (invariant,))
    assert broken == invariant, path
    assert len(path) > 2
    if hasattr(model, "Variant"):  # the others' variants have the bounds of their design, which is tested above
        assert not model.search(replace(world, variant=model.Variant()))[0], "the design fails within the same bounds"

"""The model campaign agrees with the small models' tests, and is deterministic."""

import pytest

from tests.campaigns.model import outside
from tests.campaigns.model.__main__ import search_small
from tests.campaigns.model.outside import BAD, DECIDED, HONEST


def test_variant_may_violate_another_invariant_first(capsys: pytest.CaptureFixture[str]) -> None:
    twice = next(world for world, invariant in BAD if invariant == HONEST and world.stops)
    assert outside.search(twice)[0] == DECIDED
    assert search_small(outside, "outside") == 0
    first = capsys.readouterr().out
    assert search_small(outside, "outside") == 0
    assert capsys.readouterr().out == first

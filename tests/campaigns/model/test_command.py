"""`make model` says of the small models what their tests say, and the same each time."""

import pytest

from tests.campaigns.model import outside
from tests.campaigns.model.__main__ import search_small
from tests.campaigns.model.outside import BAD, DECIDED, HONEST


def test_a_variant_may_break_another_promise_first(capsys: pytest.CaptureFixture[str]) -> None:
    twice = next(world for world, promise in BAD if promise == HONEST and world.stops)
    assert outside.search(twice)[0] == DECIDED
    assert search_small(outside, "outside") == 0
    first = capsys.readouterr().out
    assert search_small(outside, "outside") == 0
    assert capsys.readouterr().out == first

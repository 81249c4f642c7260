"""The API conforms to its schema for arbitrary requests. The console-e2e campaign sends many more."""

from __future__ import annotations

import pytest

from tests.ops.console.conftest import Console
from tests.ops.console.fuzz import fuzz
from tests.rigs.dead_letters import Place

pytestmark = pytest.mark.slow


def test_api_conforms_to_openapi_schema(console: Console, place: Place) -> None:
    for number in range(3):
        place.dead(f"j{number}", tenant="A")
    sent, faults = fuzz(console, examples=4)
    assert (sent > 40, faults) == (True, [])

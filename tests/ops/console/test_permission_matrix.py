"""A sample of the permission matrix. The console-e2e campaign checks every cell."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from harness.ops.access import scope
from tests.ops.console.conftest import Console
from tests.ops.console.matrix import API, LISTS, ONE, OTHERS, matrix, people
from tests.rigs.dead_letters import Place


@pytest.mark.slow
def test_responses_match_permission_matrix(
    start: Callable[..., Console], place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scope, "NOT_FOUND_AFTER", 0.0)
    made = matrix(start, place)
    described = made.client.get(f"{API}/openapi.json").json()["paths"]
    routes = {(method.upper(), path.removeprefix(API)) for path, methods in described.items() for method in methods}
    assert routes == {*ONE, *OTHERS, *(("GET", path) for path in LISTS)}, "write the rule of a new route into matrix.py"
    for who in people()[::11]:  # each role, with tenants and clearances in turn
        made.check(who, every=False)
    assert made.wrong == []

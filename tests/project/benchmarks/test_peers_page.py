"""The comparison page matches the latest recorded results."""

import json

import pytest

from benchmarks.peers.accidents import score
from tests.project.docs.pages import DOCS


def test_table_matches_results(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(DOCS / "make")
    import peers

    found = json.loads(peers.RESULTS.read_text(encoding="utf-8"))
    assert peers.table(found) in peers.PAGE.read_text(encoding="utf-8"), "run: python docs/make/peers.py"


@pytest.mark.parametrize(("stored", "outcome"), [(1, "retained"), (0, "not run")])
def test_job_without_effect_counts_as_retained_if_stored(stored: int, outcome: str) -> None:
    scored = score({"before": 1, "after": 2, "error": 0}, stored)
    assert scored == {"before": "once", "after": "repeated", "error": outcome}

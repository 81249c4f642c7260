"""The trace checker accepts only paths of the model."""

from __future__ import annotations

import pytest

from .spec import Variant, World
from .traces import Observation, first_mismatch

FEW = ((0, 0, 0), (1, 0, 0))
ANY = frozenset({"ok", "transient", "permanent", "kill child"})


def world(copies: int = 1, producers: int = 0) -> World:
    plain = Variant(row_outlives_work=False)
    return World("w", ANY, copies=copies, producers=producers, tries=5, max_deliveries=5, variant=plain)


GOOD = {
    "done immediately": [Observation("done", None, "", 1)],
    "third try": [Observation("waiting", 1), Observation("waiting", 2), Observation("done", None, "", 1)],
    "dead, replayed, done": [
        Observation("dead", None, "pending"),
        Observation("waiting", 0, "replayed"),
        Observation("done", None, "resolved", 1),
    ],
    "its worker died": [Observation("waiting", 0), Observation("done", None, "", 1)],
    "exhausted": [Observation("waiting", n) for n in (1, 2, 3, 4)] + [Observation("dead", None, "pending")],
}
BAD = {
    "two effects": ([Observation("done", None, "", 1), Observation("done", None, "", 2)], 1),
    "an effect, no fence": ([Observation("", None, "", 1)], 0),
    "a fence, no effect": ([Observation("done", None, "", 0)], 0),
    "done with an open dead letter": (
        [Observation("dead", None, "pending"), Observation("done", None, "pending", 1)],
        1,
    ),
    "waits without a row": ([Observation("waiting", 1), Observation("waiting", None)], 1),
    "an attempt is missing": ([Observation("waiting", 2)], 0),
    "dead, and its row is left": ([Observation("waiting", 1), Observation("dead", 1, "pending")], 1),
    "dead without a dead letter": ([Observation("waiting", 1), Observation("dead", None)], 1),
}


@pytest.mark.parametrize("name", GOOD)
def test_valid_trace_is_accepted(name: str) -> None:
    assert first_mismatch(GOOD[name], world()) is None


@pytest.mark.parametrize("name", BAD)
def test_invalid_trace_is_rejected(name: str) -> None:
    trace, index = BAD[name]
    assert first_mismatch(trace, world(), budgets=FEW) == index


def test_enqueued_job_traces() -> None:
    trace = [Observation("", 0), Observation("done", None, "", 1)]
    assert first_mismatch(trace, world(copies=0, producers=1)) is None
    assert first_mismatch(trace[1:], world(copies=0, producers=1), budgets=FEW) == 0, "the job was never sent directly"

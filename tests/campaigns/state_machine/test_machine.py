"""The state machine accepts the harness and detects deliberately broken variants."""

from __future__ import annotations

import logging

import pytest

from tests.campaigns.state_machine.faults import FaultPlan
from tests.campaigns.state_machine.rules import Machine
from tests.campaigns.state_machine.running import run
from tests.campaigns.state_machine.system import connected
from tests.campaigns.state_machine.variants import VARIANTS, Variant

#: Outcomes that a run must cover to be meaningful.
REQUIRED_OUTCOMES = (
    "completed 1",
    "duplicate",
    "stale False",
    "stale True",
    "deferred 1",
    "replayed",
    "enqueued",
    "concurrent duplicate",
    "concurrent conflict",
    "dead conflict",
    "conflict again",
    "refused ConflictingJob",
    "fault die",
    "fault lose",
    "fault unanswered",
)

#: A seed that detects every variant early. Others take twice as long.
FAST_SEED = 3


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR, "harness")


def test_invariants_hold(database: str) -> None:
    done = run(database, examples=40, steps=50, shrink=False)
    print(f"machine: examples=40 steps={done.steps} {dict(done.seen.most_common())}")
    assert done.steps > 800
    assert [what for what in REQUIRED_OUTCOMES if not done.seen[what]] == []


@pytest.mark.parametrize("broken", VARIANTS, ids=lambda broken: str(broken.__name__))
def test_known_bad_variant_is_detected(broken: Variant, database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    broken(monkeypatch)
    with pytest.raises(AssertionError):
        run(database, examples=60, steps=40, shrink=False, of_seed=FAST_SEED)


@pytest.mark.parametrize("does", ["ok", "transient"])
def test_connection_lost_in_the_handler_is_recorded(database, does):
    class Scripted(Machine):
        pass

    plans = [FaultPlan("lose", at) for at in (2, 1, 0)]  # the first may strike while the connection is set up
    with connected(database) as Scripted.at:
        for plan in plans:
            machine = Scripted()
            machine.send(which=0, eta=None, expires=None, has_callbacks=True, content=0)
            machine.deliver_with_a_fault(which=0, does=does, plan=plan)
            machine.teardown()
    assert any(plan.in_handler for plan in plans)

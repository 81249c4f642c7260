"""The state machine accepts the harness and detects deliberately broken variants."""

from __future__ import annotations

import logging

import pytest

from tests.campaigns.state_machine.faults import Plan
from tests.campaigns.state_machine.place import connected
from tests.campaigns.state_machine.rules import Machine
from tests.campaigns.state_machine.running import run
from tests.campaigns.state_machine.variants import VARIANTS, Break

#: What has to have happened in a run, or it proves less than it says.
HAPPENED = (
    "completed 1",
    "duplicate",
    "stale False",
    "stale True",
    "deferred 1",
    "replayed",
    "enqueued",
    "side by side",
    "side by side, another content",
    "dead conflict",
    "conflict again",
    "refused ConflictingJob",
    "fault die",
    "fault lose",
    "fault unanswered",
)

#: A seed whose examples find each of the variants early; others take twice the time.
SOON = 3


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR, "harness")


def test_invariants_hold(database: str) -> None:
    done = run(database, examples=40, steps=50, shrink=False)
    print(f"machine: examples=40 steps={done.steps} {dict(done.seen.most_common())}")
    assert done.steps > 800
    assert [what for what in HAPPENED if not done.seen[what]] == []


@pytest.mark.parametrize("broken", VARIANTS, ids=lambda broken: str(broken.__name__))
def test_known_bad_variant_is_detected(broken: Break, database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    broken(monkeypatch)
    with pytest.raises(AssertionError):
        run(database, examples=60, steps=40, shrink=False, of_seed=SOON)


@pytest.mark.parametrize("does", ["ok", "transient"])
def test_connection_lost_in_the_handler_is_recorded(database, does):
    class Scripted(Machine):
        pass

    plans = [Plan("lose", at) for at in (2, 1, 0)]  # the first may strike while the connection is set up
    with connected(database) as Scripted.at:
        for plan in plans:
            machine = Scripted()
            machine.send(which=0, eta=None, expires=None, has_callbacks=True, content=0)
            machine.deliver_with_a_fault(which=0, does=does, plan=plan)
            machine.teardown()
    assert any(plan.at_work for plan in plans)

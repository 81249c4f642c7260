"""A claimed job with external effects holds its ordering key even after releasing the key's lock."""

from __future__ import annotations

from dataclasses import replace

import pytest

from harness.delivery.context import Context, HandlerCall
from harness.delivery.external import ExternalAttempt
from harness.delivery.types import External, JobSpec
from harness.failures.failure import Reason
from harness.outcomes.outcome import Completed, Dead, Deferred
from harness.store.inbox import Caps
from tests.delivery.ordering.lane import BLOCKS, GOES_ON, LIMITS, Lane
from tests.delivery.ordering.outcomes import aside, dead
from tests.delivery.running import spec_for

EXTERNAL = External(limit=20.0, margin=10.0)
CALLS = replace(GOES_ON, external=EXTERNAL)
CALLS_AND_BLOCKS = replace(BLOCKS, external=EXTERNAL)
SPECS = [pytest.param(GOES_ON, id="plain"), pytest.param(CALLS, id="external")]


def seed_key_with_dead_letter(lane: Lane) -> int:
    """Create three jobs for one key: a is dead and b has been published."""
    lane.put("a", "b", "c")
    lane.relay()
    letter = dead(lane.run("a", fail=KeyError("no")))
    assert lane.relay() == ["b"]
    return letter


def crash_during_call(lane: Lane, name: str) -> None:
    """Commit the job's claim, call its handler and simulate a crash."""
    context = Context(lane.database, lane.store, lane.copy(name), LIMITS, spec_for(lane.copy(name), external=EXTERNAL))
    assert ExternalAttempt(context, HandlerCall((), {}, None), ((), {})).prepare() is None


def expire_claim(lane: Lane, name: str) -> None:
    lane.all("UPDATE core.inbox SET available_at = now(), leased_until = now() WHERE job_id = :id", id=name)


@pytest.mark.parametrize("older", SPECS)
def test_replay_is_not_sent_while_key_is_claimed(lane: Lane, older: JobSpec) -> None:
    letter = seed_key_with_dead_letter(lane)

    def meanwhile() -> None:
        lane.replay(letter)
        assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 0, [])

    assert isinstance(lane.run("b", then=meanwhile, spec=CALLS), Completed)
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a", spec=older), Completed)
    assert lane.relay() == ["c"]
    assert lane.ran == ["a", "b", "a"]


@pytest.mark.parametrize("older", SPECS)
def test_delivery_sent_before_claim_is_deferred(lane: Lane, older: JobSpec) -> None:
    letter = seed_key_with_dead_letter(lane)

    def meanwhile() -> None:
        lane.replay(letter)
        found = lane.row("a")
        assert found is not None
        lane.sent["a"] = found  # by a relay that polled before the claim was committed
        assert aside(lane.run("a", spec=older))
        assert lane.relay() == []

    assert isinstance(lane.run("b", then=meanwhile, spec=CALLS), Completed)
    assert lane.relay() == ["a"]
    assert (lane.ran, lane.row("a").attempts) == (["a", "b"], 0)  # type: ignore[union-attr]


def test_later_job_does_not_overtake_claimed_job(lane: Lane) -> None:
    lane.put("a", "b")
    lane.put("x", key="other")
    assert lane.relay() == ["a", "x"]

    def meanwhile() -> None:
        assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 0, [])
        assert isinstance(lane.run("x", spec=CALLS), Completed), "another key"

    assert isinstance(lane.run("a", then=meanwhile, spec=CALLS), Completed)
    assert lane.relay() == ["b"]


def test_replay_runs_while_claimed_job_awaits_retry(lane: Lane) -> None:
    letter = seed_key_with_dead_letter(lane)
    assert isinstance(lane.run("b", then=lambda: lane.replay(letter), spec=CALLS, fail=ValueError("busy")), Deferred)
    for name in ("a", "b", "c"):
        assert lane.relay() == [name]
        assert isinstance(lane.run(name, spec=CALLS), Completed)


@pytest.mark.parametrize("spec", [CALLS, CALLS_AND_BLOCKS], ids=["goes on", "blocks"])
def test_abandoned_claim_holds_key_until_dead_lettered(lane: Lane, spec: JobSpec) -> None:
    lane.put("a", "b")
    lane.relay()
    crash_during_call(lane, "a")
    assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 0, [])
    expire_claim(lane, "a")
    assert lane.relay() == ["a"]
    outcome = lane.run("a", spec=spec)
    assert isinstance(outcome, Dead)
    assert outcome.reason is Reason.outcome_unknown
    if spec is CALLS_AND_BLOCKS:
        assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 0, [])
        lane.discard(outcome.dead_letter_id)
    assert lane.relay() == ["b"]
    assert lane.ran == [], "a was not called again"


@pytest.mark.parametrize("spec", [CALLS, CALLS_AND_BLOCKS], ids=["goes on", "blocks"])
def test_expired_claim_is_dead_lettered_before_replay(lane: Lane, spec: JobSpec) -> None:
    letter = seed_key_with_dead_letter(lane)
    crash_during_call(lane, "b")
    lane.replay(letter)
    assert (lane.relay(), lane.repair_order(), lane.relay()) == ([], 0, [])
    expire_claim(lane, "b")
    # Recording b's dead letter does not require its turn. Otherwise it would wait as long as a does.
    assert lane.relay() == ["b"]
    unknown = dead(lane.run("b", spec=spec))
    assert lane.relay() == ["a"]
    assert isinstance(lane.run("a", spec=spec), Completed)
    if spec is CALLS_AND_BLOCKS:
        assert lane.relay() == []
        lane.discard(unknown)
    assert lane.relay() == ["c"]
    assert lane.ran == ["a", "a"]


@pytest.mark.parametrize("running", [False, True])
def test_dead_lettering_a_claim_does_not_wait_for_its_turn(lane: Lane, running: bool) -> None:
    """Earlier jobs do not delay it, whether they are running or awaiting a retry."""
    letter = seed_key_with_dead_letter(lane)
    crash_during_call(lane, "b")
    lane.replay(letter)
    found = lane.row("a")
    assert found is not None
    lane.sent["a"] = found

    def file() -> None:
        expire_claim(lane, "b")
        assert lane.relay() == ["b"]
        dead(lane.run("b", spec=CALLS))

    if running:
        expire_claim(lane, "b")
        assert isinstance(lane.run("a", then=file, spec=CALLS), Completed)
    else:
        lane.all("UPDATE core.inbox SET available_at = now() + interval '1 day' WHERE job_id = 'a'")
        file()
    assert (lane.row("b"), lane.ran) == (None, ["a", "a"] if running else ["a"])


def test_claimed_job_is_in_flight(lane: Lane) -> None:
    lane.put("a", key=None)
    lane.put("b", key=None)
    caps = Caps({"s/t": 1})
    assert lane.relay(caps=caps) == ["a"]

    def meanwhile() -> None:
        assert lane.relay(caps=caps) == []

    assert isinstance(lane.run("a", then=meanwhile, spec=CALLS), Completed)
    assert lane.relay(caps=caps) == ["b"]

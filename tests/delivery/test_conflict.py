"""Reusing a job ID with different arguments creates a separate dead letter and leaves the original job unchanged."""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
import tenacity

from harness.arguments.digest import ArgumentForms, conflict_id
from harness.arguments.message import Message, digest
from harness.arguments.validation import Signature
from harness.core.errors import Permanent
from harness.db.database import Database
from harness.delivery.context import Context
from harness.delivery.delivery_limit import count_delivery
from harness.delivery.types import Delivery, External, JobSpec, Timeouts
from harness.delivery.waits import defer_as_busy
from harness.failures.failure import Failure, Kind, Reason
from harness.failures.policy import Policy
from harness.maintenance.replay import discard, replay
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Events, Outcome, Stale
from harness.store.dead_letter_search import Filter
from harness.store.dead_letters import DeadLetter
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival
from harness.store.store import Store
from tests.delivery.running import deliver, record_failure

LIMITS = Timeouts(fence_wait=0.5, outage_hold=2.0, max_deliveries=3)
POLICY = Policy(stop=tenacity.stop_after_attempt(2), wait=tenacity.wait_fixed(0), reason="tests")


def handler(a: int, b: int = 5) -> None:
    """Provide the job's signature."""


SPEC = JobSpec("s", "t", "s/own", Signature.of(handler, {}), POLICY)


def body(a: int) -> bytes:
    return b'[[], {"a": %d}, {}]' % a


def copy(a: int, *, job_id: str = "j1", known: bool = True, **more: Any) -> Delivery:
    message = Message(body(a), "application/json", "utf-8", {"id": job_id, "task": "t"}, {}, "q")
    content = digest([], {"a": a}) if known else None
    return Delivery(Arrival("s", "s/own", "t", job_id, message, content), **more)


class DeliveryRig:
    def __init__(self, url: str) -> None:
        self.db, self.store = Database(url), Store.of("core")
        self.ran: list[tuple[str, int]] = []

    def run(
        self, one: Delivery, a: int, fails: BaseException | None = None, kwargs: Any = None, args: Any = ()
    ) -> Outcome:
        def call(args: Any, kwargs: Any, session: Any, job: Any) -> None:
            self.ran.append((job.id, a))
            if fails is not None:
                raise fails

        given = {"a": a} if kwargs is None else kwargs
        return deliver(self.db, self.store, one, SPEC, args, given, call, LIMITS)

    def enqueue(self, one: Delivery) -> None:
        with self.db.begin() as session:
            assert self.store.inbox.add(session, one.arrival)

    def relayed(self, one: Delivery) -> Delivery:
        with self.db.begin() as session:
            row = self.store.inbox.find(session, one.key)
        assert row is not None
        return replace(one, generation=row.generation, dispatches=1)

    def fence(self, job_id: str) -> FenceState | None:
        with self.db.begin() as session:
            fence = self.store.fence.get(session, Key(job_id, "s/own"))
        return None if fence is None else fence.state

    def row(self, job_id: str = "j1") -> Message | None:
        with self.db.begin() as session:
            row = self.store.inbox.find(session, Key(job_id, "s/own"))
        return None if row is None else row.message

    def letters(self) -> list[DeadLetter]:
        with self.db.begin() as session:
            found = self.store.dead_letters.find(session, "s", Filter())[::-1]
        # The dead letter shows the arguments, whichever process wrote it.
        assert all(one.payload["kwargs"] == json.loads(one.message.body)[1] for one in found)
        return found

    def audit(self) -> list[Any]:
        with self.db.begin() as session:
            return [row for letter in self.letters() for row in self.store.audit.for_dead_letter(session, letter.id)]


@pytest.fixture
def place(database: str) -> Iterator[DeliveryRig]:
    made = DeliveryRig(database)
    yield made
    made.db.dispose()


def own_id(a: int) -> str:
    return conflict_id("j1", digest([], {"a": a}))


def is_conflict(place: DeliveryRig, outcome: Outcome, a: int) -> None:
    assert isinstance(outcome, Dead), outcome
    assert (outcome.reason, outcome.job_id) == (Reason.conflict, own_id(a))
    letter = next(one for one in place.letters() if one.id == outcome.dead_letter_id)
    assert (letter.job_id, letter.message.body, letter.reason) == (own_id(a), body(a), Reason.conflict)
    assert "j1" in letter.error_message
    assert place.fence(own_id(a)) is FenceState.DEAD


def test_conflict_with_completed_job(place: DeliveryRig) -> None:
    assert isinstance(place.run(copy(1), 1), Completed)
    is_conflict(place, place.run(copy(2), 2), 2)
    assert isinstance(place.run(copy(1), 1), Duplicate)
    assert place.run(copy(2), 2) == Stale(conflict=True)  # the same conflict again
    is_conflict(place, place.run(copy(3), 3), 3)
    assert place.ran == [("j1", 1)]
    assert (place.fence("j1"), len(place.letters())) == (FenceState.DONE, 2)
    assert [row["details"]["conflicts_with"] for row in place.audit()] == ["j1", "j1"]


def test_conflict_with_waiting_job(place: DeliveryRig) -> None:
    assert isinstance(place.run(copy(1), 1, ValueError("once more")), Deferred)
    is_conflict(place, place.run(copy(2), 2), 2)
    assert place.run(copy(1), 1) == Stale()
    assert place.row() is not None
    assert isinstance(place.run(place.relayed(copy(1)), 1), Completed)


def test_conflict_with_dead_job(place: DeliveryRig) -> None:
    assert isinstance(place.run(copy(1), 1, Permanent("no")), Dead)
    is_conflict(place, place.run(copy(2), 2), 2)
    assert [letter.job_id for letter in place.letters()] == ["j1", own_id(2)]
    assert place.run(copy(1), 1) == Stale(dead=True)


def test_conflict_takes_precedence_over_other_outcomes(place: DeliveryRig) -> None:
    """The delivery may also be redelivered, revoked, crashed or late."""
    place.run(copy(1), 1)
    is_conflict(place, place.run(copy(2, redelivered=True), 2), 2)
    is_conflict(place, place.run(copy(3, revoked="revoked"), 3), 3)
    crashed = Failure(Kind.crashed, "WorkerLost", "died")
    is_conflict(place, record_failure(place.db, place.store, copy(4, known=False), crashed, POLICY, LIMITS), 4)
    assert place.ran == [("j1", 1)]


def test_overtaken_inbox_row_becomes_a_dead_letter(place: DeliveryRig) -> None:
    """Completing the message that overtook the row must not delete the row silently."""
    place.enqueue(copy(2))
    assert isinstance(place.run(copy(1), 1), Completed)
    assert isinstance(place.run(copy(1), 1), Duplicate)
    assert place.row() is not None
    is_conflict(place, place.run(place.relayed(copy(2)), 2), 2)
    assert place.row() is None


@pytest.mark.parametrize("known", [True, False])
@pytest.mark.parametrize("fails", [ValueError("once more"), Permanent("no")])
def test_conflicting_row_when_recording_failure(place: DeliveryRig, fails: Exception, known: bool) -> None:
    place.enqueue(copy(2, known=known))
    outcome = place.run(copy(1), 1, fails)
    assert isinstance(outcome, Deferred if isinstance(fails, ValueError) else Dead)
    conflicts = [letter for letter in place.letters() if letter.reason is Reason.conflict]
    assert [(letter.job_id, letter.message.body) for letter in conflicts] == [(own_id(2), body(2))]
    message = place.row()
    assert message is None if isinstance(fails, Permanent) else message is not None and message.body == body(1)


def test_conflicting_row_when_counting_redelivery(place: DeliveryRig) -> None:
    place.enqueue(copy(2))
    assert isinstance(place.run(copy(1, redelivered=True), 1), Completed)
    assert [letter.job_id for letter in place.letters()] == [own_id(2)]
    assert (place.ran, place.row()) == ([("j1", 1)], None)


def test_equivalent_arguments_do_not_conflict(place: DeliveryRig) -> None:
    """Covers positional arguments, explicit defaults and arguments that cannot be compared."""
    assert isinstance(place.run(copy(1), 1), Completed)
    build_delivery: list[tuple[list[Any], dict[str, Any]]] = [
        ([1], {}),
        ([1, 5], {}),
        ([1], {"b": 5}),
        ([], {"a": 1, "b": 5}),
        ([], {"b": 5, "a": 1}),
    ]
    for args, kwargs in build_delivery:
        other = copy(1)
        other = replace(other, arrival=replace(other.arrival, digest=digest(args, kwargs)))
        assert isinstance(place.run(other, 1, args=args, kwargs=kwargs), Duplicate), (args, kwargs)
    for args, kwargs in (([1, 6], {}), ([1.0], {}), (["1"], {})):
        other = copy(1)
        other = replace(other, arrival=replace(other.arrival, digest=digest(args, kwargs)))
        assert isinstance(place.run(other, 1, args=args, kwargs=kwargs), Dead), (args, kwargs)
    thing = object()
    other = replace(copy(1), arrival=replace(copy(1).arrival, digest=digest([thing], {})))
    assert isinstance(place.run(other, 1, args=[thing], kwargs={}), Duplicate)
    unknown = replace(copy(1).arrival, digest=None, message=Message(b"?", None, None, {}, {}, "q"))
    assert isinstance(place.run(replace(copy(1), arrival=unknown), 1), Duplicate)


# Equivalent arguments

#: Equivalent to the keyword arguments of `copy(1)`.
OTHERWISE: list[tuple[list[Any], dict[str, Any]]] = [([1], {}), ([1, 5], {}), ([], {"a": 1, "b": 5})]


def build_delivery(args: list[Any], kwargs: dict[str, Any], known: bool = True, **more: Any) -> Delivery:
    """Build a delivery with these arguments in Celery's format."""
    one = copy(1, **more)
    message = replace(one.arrival.message, body=json.dumps([args, kwargs, {}]).encode())
    content = digest(args, kwargs) if known else None
    return replace(one, arrival=replace(one.arrival, message=message, digest=content))


def with_signatures(place: DeliveryRig) -> DeliveryRig:
    """Use a store that knows the handlers' signatures, as an app's store does."""

    def read(message: Message) -> tuple[list[Any], dict[str, Any]]:
        args, kwargs, _ = json.loads(message.body)
        return args, kwargs

    place.store = place.store.with_forms(ArgumentForms({"t": SPEC.signature}.get, read))
    return place


@pytest.mark.parametrize("known", [True, False])
@pytest.mark.parametrize("fails", [ValueError("once more"), Permanent("no")])
def test_equivalent_inbox_row_does_not_conflict(place: DeliveryRig, fails: Exception, known: bool) -> None:
    """The same job is enqueued with keyword arguments and sent with positional ones."""
    with_signatures(place).enqueue(copy(1, known=known))
    outcome = place.run(build_delivery([1], {}), 1, fails, kwargs={}, args=[1])
    assert isinstance(outcome, Deferred if isinstance(fails, ValueError) else Dead)
    assert [letter.reason for letter in place.letters()] == ([Reason.permanent] if isinstance(fails, Permanent) else [])
    assert (place.row() is None) == isinstance(fails, Permanent)


@pytest.mark.parametrize(("args", "kwargs"), OTHERWISE)
def test_equivalent_arguments_match_on_every_path(place: DeliveryRig, args: list[Any], kwargs: dict[str, Any]) -> None:
    """Covers redelivery, claiming, waiting for a duplicate and recording a crash."""
    with_signatures(place).enqueue(copy(1))
    crashed = Failure(Kind.crashed, "WorkerLost", "died")
    assert isinstance(defer_as_busy(Context(place.db, place.store, build_delivery(args, kwargs), LIMITS)), Deferred)
    assert isinstance(
        count_delivery(Context(place.db, place.store, build_delivery(args, kwargs, redelivered=True), LIMITS)), int
    )
    assert place.run(build_delivery(args, kwargs), 1, kwargs=kwargs, args=args) == Stale()
    assert isinstance(place.run(place.relayed(copy(1)), 1), Completed)
    again = record_failure(place.db, place.store, build_delivery(args, kwargs, known=False), crashed, POLICY, LIMITS)
    assert isinstance(again, Duplicate)
    assert (place.ran, place.letters(), place.row()) == ([("j1", 1)], [], None)


def test_claim_keeps_equivalent_row(place: DeliveryRig) -> None:
    with_signatures(place).enqueue(copy(1))
    external = replace(SPEC, external=External(limit=20.0))
    outcome = deliver(place.db, place.store, build_delivery([1], {}), external, (1,), {}, lambda *_: None, LIMITS)
    assert (type(outcome), place.letters(), place.row()) == (Completed, [], None)


@pytest.mark.parametrize("does", ["replay", "discard"])
def test_equivalent_row_does_not_block_replay(place: DeliveryRig, does: str) -> None:
    dead = with_signatures(place).run(copy(1), 1, Permanent("no"))
    assert isinstance(dead, Dead)
    place.enqueue(build_delivery([1], {}))
    if does == "replay":
        replay(place.db, place.store, "s", dead.dead_letter_id, "op", Events())
        assert isinstance(place.run(place.relayed(copy(1)), 1), Completed)
    else:
        discard(place.db, place.store, "s", dead.dead_letter_id, "op", Events(), "no need")
    assert [letter.reason for letter in place.letters()] == [Reason.permanent]
    assert place.row() is None


def test_equivalent_conflicts_share_one_dead_letter(place: DeliveryRig) -> None:
    with_signatures(place)
    crashed = Failure(Kind.crashed, "WorkerLost", "died")
    assert isinstance(place.run(copy(1), 1), Completed)
    assert isinstance(place.run(build_delivery([2], {}), 2, kwargs={}, args=[2]), Dead)
    assert record_failure(place.db, place.store, build_delivery([2, 5], {}), crashed, POLICY, LIMITS) == Stale(
        conflict=True
    )
    assert isinstance(record_failure(place.db, place.store, build_delivery([1, 6], {}), crashed, POLICY, LIMITS), Dead)
    assert isinstance(
        record_failure(place.db, place.store, build_delivery([1, "x", 3], {}), crashed, POLICY, LIMITS), Dead
    )
    assert len(place.letters()) == 3


def test_replay_runs_under_its_own_id(place: DeliveryRig) -> None:
    place.run(copy(1), 1)
    dead = place.run(copy(2), 2)
    assert isinstance(dead, Dead)
    replay(place.db, place.store, "s", dead.dead_letter_id, "op", Events())
    again = copy(2, job_id=own_id(2))
    assert isinstance(place.run(place.relayed(again), 2), Completed)
    assert place.ran == [("j1", 1), (own_id(2), 2)]
    assert all(letter.resolved_at for letter in place.letters())
    assert place.run(copy(2), 2) == Stale(conflict=True)


# Concurrently inserted rows


def test_conflicting_redelivery_is_not_mistaken_for_waiting_job(place: DeliveryRig) -> None:
    """The first delivery was counted and its worker died. Then different arguments are redelivered."""
    assert count_delivery(Context(place.db, place.store, copy(1, redelivered=True), LIMITS)) == 2
    is_conflict(place, place.run(copy(2, redelivered=True), 2), 2)
    crashed = Failure(Kind.crashed, "WorkerLost", "died")
    is_conflict(place, record_failure(place.db, place.store, copy(3, redelivered=True), crashed, POLICY, LIMITS), 3)
    assert place.row() is not None
    assert isinstance(place.run(place.relayed(copy(1)), 1), Completed)
    assert place.ran == [("j1", 1)]


def test_late_copy_of_an_evicted_row_does_not_take_its_successor(place: DeliveryRig) -> None:
    place.enqueue(copy(2))
    late = place.relayed(copy(2))
    counted = Context(place.db, place.store, copy(1, redelivered=True), LIMITS)
    assert count_delivery(counted) == 2
    assert place.run(late, 2) == Stale(conflict=True)
    assert isinstance(place.run(counted.delivery, 1), Completed)
    assert (place.ran, place.row()) == ([("j1", 1)], None)


@pytest.mark.parametrize("fails", [None, Permanent("no")])
@pytest.mark.parametrize("other", [1, 3])
def test_late_duplicate_keeps_conflicting_row(place: DeliveryRig, fails: Exception | None, other: int) -> None:
    """A delivery that timed out inserted the row without reading the fence."""
    place.run(copy(1), 1, fails)
    place.enqueue(copy(2))
    late = place.run(copy(other, generation=0, dispatches=1), other)
    assert isinstance(late, (Dead if other == 3 else Stale if fails else Duplicate))
    assert (message := place.row()) is not None
    assert message.body == body(2)
    is_conflict(place, place.run(place.relayed(copy(2)), 2), 2)
    assert place.row() is None


@pytest.mark.parametrize("does", ["replay", "discard"])
def test_row_conflicting_with_replay_becomes_a_dead_letter(place: DeliveryRig, does: str) -> None:
    dead = place.run(copy(1), 1, Permanent("no"))
    assert isinstance(dead, Dead)
    place.enqueue(copy(2))
    if does == "replay":
        replay(place.db, place.store, "s", dead.dead_letter_id, "op", Events())
    else:
        discard(place.db, place.store, "s", dead.dead_letter_id, "op", Events(), "no need")
    [filed] = [letter for letter in place.letters() if letter.reason is Reason.conflict]
    assert (filed.job_id, filed.message.body, filed.status) == (own_id(2), body(2), "pending_review")
    if does == "replay":
        assert isinstance(place.run(place.relayed(copy(1)), 1), Completed)
    assert place.row() is None


@pytest.mark.parametrize("replayed", [False, True])
def test_row_conflicting_with_rekey_becomes_a_dead_letter(place: DeliveryRig, replayed: bool) -> None:
    """The job's ID already exists under its new consumer name, with different arguments."""
    moving = copy(1)
    moving = replace(moving, arrival=replace(moving.arrival, consumer="s/t"))
    unknown = Failure(Kind.unknown_task, "LookupError", "no such task")
    assert isinstance(record_failure(place.db, place.store, moving, unknown, POLICY, LIMITS), Deferred)
    if replayed:
        with place.db.begin() as session:
            row = place.store.inbox.find(session, moving.key)
            assert row is not None
        dead = record_failure(
            place.db, place.store, replace(moving, generation=row.generation), unknown, POLICY, LIMITS
        )
        assert isinstance(dead, Dead)
        replay(place.db, place.store, "s", dead.dead_letter_id, "op", Events())
    assert isinstance(place.run(copy(2), 2, ValueError("once more")), Deferred)
    place.run(place.relayed(moving), 1)
    filed = [letter for letter in place.letters() if letter.reason is Reason.conflict]
    assert [(letter.job_id, letter.message.body) for letter in filed] == [(own_id(1), body(1))]
    assert isinstance(place.run(place.relayed(copy(2)), 2), Completed)
    assert place.row() is None
    others = [letter for letter in place.letters() if letter.reason is not Reason.conflict]
    assert [letter.lineage[-1]["event"] for letter in others] == (["superseded"] if replayed else [])
    assert all(letter.resolved_at for letter in others)


def test_conflicting_row_when_claiming(place: DeliveryRig) -> None:
    """The inbox must hold the claimed job's own message."""
    place.enqueue(copy(2))
    external = replace(SPEC, external=External(limit=20.0))
    seen = []

    def call(args: Any, kwargs: Any, session: Any, job: Any) -> None:
        seen.append(place.row())

    assert isinstance(deliver(place.db, place.store, copy(1), external, (), {"a": 1}, call, LIMITS), Completed)
    assert [message and message.body for message in seen] == [body(1)]
    assert place.row() is None
    [filed] = place.letters()
    assert (filed.reason, filed.message.body) == (Reason.conflict, body(2))

"""A job's inbox row and stored result remain until its callbacks have been sent."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from harness.arguments.message import Message
from harness.arguments.validation import Signature
from harness.canvas import step as kept
from harness.db.database import Database
from harness.delivery.context import Context
from harness.delivery.protocol import classify_unowned
from harness.delivery.types import Delivery, JobSpec, Timeouts
from harness.failures.policy import Policy
from harness.outcomes.outcome import Completed, Deferred, Duplicate, Outcome, Stale
from harness.store.fence import FenceState
from harness.store.inbox import Arrival, InboxRow
from harness.store.store import Store
from tests.delivery.running import deliver

LIMITS = Timeouts(fence_wait=0.5, outage_hold=3.0)
ARRIVAL = Arrival("s", "s/t", "t", "j1", Message(b"[[],{},{}]", "application/json", "utf-8", {}, {}, "q"))
SPEC = JobSpec("s", "t", "s/t", Signature.of(lambda: None, {}), Policy())
STORE = Store.of("core")
FRESH = Delivery(ARRIVAL, has_callbacks=True)


class Once:
    """A handler that fails its first attempt."""

    def __init__(self) -> None:
        self.runs = 0

    def __call__(self, *_: Any) -> dict[str, int]:
        self.runs += 1
        if self.runs == 1:
            raise ValueError("once")
        return {"runs": self.runs}


@pytest.fixture
def db(database: str) -> Iterator[Database]:
    made = Database(database)
    yield made
    made.dispose()


def run(db: Database, copy: Delivery, call: Any) -> Outcome:
    return deliver(db, STORE, copy, SPEC, [], {}, call, LIMITS, keep=kept.encode_result)


def row(db: Database) -> InboxRow | None:
    with db.begin() as session:
        return STORE.inbox.find(session, FRESH.key)


def test_row_remains_until_callback_is_sent(db: Database) -> None:
    call = Once()
    assert isinstance(run(db, FRESH, call), Deferred)
    waiting = row(db)
    assert waiting is not None
    relayed = replace(FRESH, generation=waiting.generation, dispatches=1)
    assert run(db, relayed, call) == Completed({"runs": 2}, 2)
    assert row(db) is not None, "whoever dies now has left a row that the relay sends once more"
    for late in (relayed, replace(relayed, dispatches=2), replace(FRESH, redelivered=True)):
        outcome = run(db, late, call)
        assert isinstance(outcome, Duplicate)
        assert kept.decode_result(outcome.result) == {"runs": 2}
    assert (call.runs, row(db) is not None) == (2, True)
    assert isinstance(classify_unowned(Context(db, STORE, replace(relayed, has_callbacks=False), LIMITS)), Duplicate)
    assert row(db) is None


def test_row_without_callbacks_is_deleted_on_commit(db: Database) -> None:
    call, alone = Once(), replace(FRESH, has_callbacks=False)
    run(db, alone, call)
    waiting = row(db)
    assert waiting is not None
    assert isinstance(run(db, replace(alone, generation=waiting.generation), call), Completed)
    assert row(db) is None


def test_stale_delivery_reports_who_owns_the_job(db: Database) -> None:
    assert isinstance(run(db, FRESH, Once()), Deferred)
    assert run(db, FRESH, Once()) == Stale(dead=False)
    with db.begin() as session:
        STORE.fence.set_state(session, FRESH.key, FenceState.DEAD)
    assert run(db, FRESH, Once()) == Stale(dead=True)


@pytest.mark.parametrize("result", [None, 0, {"a": [1, 2.5, None]}, "ü\0"])
def test_stored_result_round_trips(result: object) -> None:
    assert kept.decode_result(kept.encode_result(result)) == result


def test_missing_result_differs_from_none() -> None:
    circle: list[Any] = []
    circle.append(circle)
    for odd in (object(), circle, {1: object()}):
        assert kept.decode_result(kept.encode_result(odd)) is kept.NotSerializable
    assert kept.decode_result(None) is kept.NotKept
    assert kept.decode_result(b"\xff") is kept.NotSerializable

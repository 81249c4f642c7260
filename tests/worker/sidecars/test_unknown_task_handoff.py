"""The relay hands a row over to a plain task only if no worker has attempted it as a job."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from celery import Celery
from kombu import Queue

from harness import Harness
from harness.arguments.message import Message
from harness.failures.failure import Failure, Kind, Reason
from harness.store.fence import FenceState, Key
from harness.store.inbox import Arrival
from harness.worker.sidecars.relay import build_relay

TASK = "became_a_job"
KEY = Key("j", f"tests/{TASK}")


class Old:
    """The relay of a release in which the task is a plain one."""

    def __init__(self, broker: str, database: str) -> None:
        self.app = Celery("old", broker=broker, set_as_current=False)
        self.harness = Harness(self.app, service="tests", database_url=database)

        @self.app.task(name=TASK, shared=False)  # type: ignore[untyped-decorator]
        def plain() -> None: ...

        self.app.finalize()
        with self.app.connection_for_write() as connection:
            Queue("jobs")(connection.default_channel).declare()

    def put(self, kinds: Sequence[Kind], fence: FenceState = FenceState.WAITING, letter: Reason | None = None) -> None:
        store = self.harness.store
        message = Message(b"[[],{},{}]", "application/json", "utf-8", {"task": TASK, "id": "j"}, {}, "jobs")
        arrival = Arrival("tests", KEY.consumer, TASK, KEY.job_id, message)
        failures = [_failure(kind) for kind in kinds]
        with self.harness.database.begin() as session:
            assert store.fence.take(session, KEY, fence, relayed=False, digest=None, wait_ms=1000)
            number = None
            if letter is not None:
                history = [_failure(Kind.transient)]
                number = store.dead_letters.write(
                    session, arrival, reason=letter, attempts=1, deliveries=1, failures=history, payload=None
                )
            store.inbox.add(session, arrival, failures=failures, attempts=len(failures), letter_id=number)

    def relayed(self) -> tuple[bool, FenceState | None]:
        """Run one relay step and return whether the inbox row and the fence remain."""
        assert build_relay(self.harness).step() == 1
        with self.harness.database.begin() as session:
            fence = self.harness.store.fence.get(session, KEY)
            return self.harness.store.inbox.find(session, KEY) is not None, fence.state if fence else None


def _failure(kind: Kind) -> dict[str, Any]:
    return Failure(kind, "E", "").to_dict()


@pytest.fixture
def old(redis_url: str, database: str) -> Old:
    return Old(redis_url, database)


@pytest.mark.parametrize("kinds", [[Kind.transient], [Kind.unknown_task, Kind.transient], []])
def test_attempted_job_is_not_handed_over(old: Old, kinds: list[Kind]) -> None:
    """A newer worker wrote the row. The old release's plain task could fail without a record."""
    old.put(kinds)
    assert old.relayed() == (True, FenceState.WAITING)


def test_replayed_job_is_not_handed_over(old: Old) -> None:
    old.put([], letter=Reason.exhausted)
    assert old.relayed() == (True, FenceState.WAITING)


def test_claimed_job_is_not_handed_over(old: Old) -> None:
    """Deleting the fence would allow the external call to be repeated."""
    old.put([Kind.unknown_task], fence=FenceState.CLAIMED)
    assert old.relayed() == (True, FenceState.CLAIMED)


@pytest.mark.parametrize("letter", [None, Reason.unknown_task])
def test_never_attempted_task_is_handed_over(old: Old, letter: Reason | None) -> None:
    old.put([] if letter else [Kind.unknown_task], letter=letter)
    assert old.relayed() == (False, None)

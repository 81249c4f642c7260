"""A job holds its ordering key for the whole of a remote call."""

import json
from collections.abc import Callable
from uuid import uuid4

import pytest

from harness.schema.relay_error import WAITS_ITS_TURN
from tests.delivery.external.operator import operate
from tests.delivery.external.service import Service
from tests.rigs.workers import State, Worker, on_one_broker, until

Calls = Callable[[str, str], int]


@on_one_broker
@pytest.mark.parametrize("older", ["second_thought", "second_call"])
def test_replay_waits_for_remote_call_of_later_job(
    start: Callable[..., Worker], state: State, service: Service, calls: Calls, older: str
) -> None:
    worker = start(concurrency=3)
    key, first, second = (uuid4().hex for _ in range(3))

    def enqueue(task: str, job_id: str) -> None:
        state.sql(
            "SELECT * FROM core.enqueue('tests', :task, 'jobs', kwargs => CAST(:kwargs AS json), job_id => :id,"
            " ordering_key => :key)",
            task=task, kwargs=json.dumps({"url": service.url}), id=job_id, key=key,
        )  # fmt: skip

    enqueue(older, first)
    letter = until(lambda: state.letter(first), 60, f"it is dead; see {worker.log}")
    with service.held():
        enqueue("charge", second)
        until(lambda: calls("charge", second), 60, f"the later job is making its call; see {worker.log}")
        operate(worker, "replay", str(letter.id), "--no-effect", "--note", "looked at")
        until(
            lambda: state.inbox(first) is None or state.inbox(first).relay_error == WAITS_ITS_TURN,
            60,
            f"the replay is held or has run; see {worker.log}",
        )
        assert (state.fence(first), state.fence(second)) == ("waiting", "claimed"), "it has not begun"
        assert (calls(older, first), state.effects(first)) == (0, 0)
    for job_id in (first, second):
        until(lambda job_id=job_id: state.settled(job_id), 60, f"{job_id} ends; see {worker.log}")
    assert [row.job_id for row in state.sql("SELECT job_id FROM ledger ORDER BY id")] == [second, first]
    assert calls("charge", second) == 1

"""A message is acknowledged only after its outcome is recorded, even with `acks_late=False`."""

from collections.abc import Callable
from uuid import uuid4

import pytest
from celery import Celery

from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("odd_jobs")


def test_acks_late_switched_off_loses_nothing(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    job_id = uuid4().hex
    first = start_worker(concurrency=1)
    with state.block_handlers():
        sender.send_task("early", kwargs={"pause": 0.0}, task_id=job_id)
        until(state.running)
        # The event loop would have sent an early acknowledgement before it replies.
        assert sender.control.ping(timeout=60, limit=1)
        first.kill()
    assert state.fence(job_id) is None
    start_worker(concurrency=1)
    until(lambda: state.settled(job_id), 40, "done by the second worker")
    assert state.effects(job_id) == 1

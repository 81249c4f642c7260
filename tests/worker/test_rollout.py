"""During a rollout, an old worker receives a task that only the new release defines."""

from collections.abc import Callable
from uuid import uuid4

import pytest
from celery import Celery

from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")


def test_unknown_task_waits_for_an_upgraded_worker(
    start_worker: Callable[..., Worker], sender: Celery, state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    job_id = uuid4().hex
    old = start_worker(concurrency=1)
    sender.send_task("new", task_id=job_id)
    row = until(lambda: state.inbox(job_id), 20, "waits in the inbox")
    assert row.failures[0]["kind"] == "unknown_task"
    old.stop()
    monkeypatch.setenv("TEST_NEW_RELEASE", "1")
    start_worker(concurrency=1)
    # A duplicate goes directly to the new release, under the task's own consumer name.
    sender.send_task("new", task_id=job_id)
    until(lambda: state.effects(job_id) == 1, 20)
    state.sql("UPDATE core.inbox SET available_at = now()")
    until(lambda: state.inbox(job_id) is None, 30, "the waiting row is removed as a duplicate")
    assert state.effects(job_id) == 1
    fences = state.sql("SELECT consumer, state FROM core.processed_jobs WHERE job_id = :id", id=job_id)
    assert [tuple(fence) for fence in fences] == [("tests/new-stable-name", "done")]


@pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)
def test_unknown_plain_task_is_handed_over_once(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    """A plain task never deletes its inbox row, so the relay would otherwise resend it forever."""
    job_id = uuid4().hex
    old = start_worker(concurrency=1)
    sender.send_task("plain_step", task_id=job_id)
    until(lambda: state.inbox(job_id), 60, "waits in the inbox")
    old.stop()
    new = start_worker(concurrency=1, harness_lease=1.0, environment={"CANVAS": "1"})
    state.sql("UPDATE core.inbox SET available_at = now()")
    until(lambda: state.effects(job_id), 60, "it runs")
    until(lambda: state.inbox(job_id) is None, 30, "its row is removed")
    assert state.fence(job_id) is None
    sender.send_task("credit", task_id=uuid4().hex, countdown=2)
    until(lambda: new.has_logged("completed job_id="), 60, "longer than a lease")
    assert state.effects(job_id) == 1
    assert state.letters() == []

"""A job that kills its worker on every delivery, under a supervisor that restarts the worker."""

from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

import pytest
from celery import Celery

from tests.rigs.queues import messages
from tests.rigs.supervisor import supervised
from tests.rigs.workers import State, Worker, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("odd_jobs")]


def test_job_that_kills_its_worker_becomes_a_dead_letter(
    start_worker: Callable[..., Worker], sender: Celery, state: State, tmp_path: Path, broker_url: str
) -> None:
    worker = start_worker(concurrency=1)
    killer, good, starts = uuid4().hex, uuid4().hex, tmp_path / "starts"
    with supervised(worker):
        sender.send_task("kills_worker", kwargs={"starts": str(starts)}, task_id=killer)
        until(lambda: starts.exists(), 20, "the job's first start")
        sender.send_task("credit", task_id=good)
        letter = until(lambda: state.letter(killer), 90, "the dead letter")
        until(lambda: state.settled(good), 30, "the worker's next job runs")
        until(lambda: messages(broker_url) == 0, 20, "the queue is drained")
    assert letter.reason == "crashed"
    assert "5 times" in letter.error_message
    assert starts.stat().st_size == 5
    assert (state.fence(killer), state.effects(killer)) == ("dead", 0)
    assert (state.fence(good), state.effects(good)) == ("done", 1)
    assert state.sql("SELECT 1 FROM core.inbox") == []
    assert len(state.letters()) == 1

"""A dead letter is reported even if its process dies right after recording it."""

from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

import pytest
from celery import Celery

from harness.testing import failpoints
from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")


def test_sweep_reports_dead_letter_of_killed_process(
    start_worker: Callable[..., Worker],
    sender: Celery,
    state: State,
    tmp_path: Path,
) -> None:
    (points := tmp_path / "points").mkdir()
    worker = start_worker(environment={failpoints.VARIABLE: str(points)})
    job_id, reported = uuid4().hex, uuid4().hex
    failpoints.arm(points, "verdict_after_commit", "kill_process", job_id)
    for each in (job_id, reported):
        sender.send_task("permanent", task_id=each)
    until(lambda: all(state.letter(each) for each in (job_id, reported)), 30, "both are dead")
    until(lambda: state.letter(reported).alerted_at, 30, "the healthy process has reported its dead letter")
    until(lambda: state.sql("SELECT 1 FROM core.dead_letters WHERE alerted_at IS NULL"), 30, "the killed one has not")
    state.sql("UPDATE core.dead_letters SET updated_at = now() - interval '2 minutes'")
    assert not worker.has_logged(f"dead job_id={job_id}")
    sender.send_task("harness.alert")
    until(lambda: worker.has_logged(f"dead job_id={job_id}"), 30, "the sweep reports it")
    assert worker.text().count(f"dead job_id={reported}") == 1

"""Concurrent duplicates on two workers leave one effect and one outcome. The races campaign runs more of them."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery

from tests.rigs.workers import State, Worker, on_one_broker, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("odd_jobs", "no_redelivery")]

RACES = int(os.environ.get("RACES", "80"))
PAUSE = 0.02
#: The required number of races in which the second delivery provably waited for the fence.
OVERLAPPED = RACES // 2
#: The maximum number of batches. A busy machine needs more, because fewer deliveries overlap.
BATCHES = 4


def send_twice(sender: Celery, job_ids: list[str], folder: Path | None = None) -> None:
    with sender.producer_pool.acquire(block=True) as producer:
        for job_id in job_ids:
            switch = {"switch": str(folder / job_id)} if folder else {}
            for _ in range(2):
                sender.send_task("race", kwargs={"pause": PAUSE} | switch, task_id=job_id, producer=producer)


def count_outcomes(worker: Worker) -> int:
    """Count outcomes in the log, where each delivery writes one line."""
    text = worker.text()
    return sum(text.count(f" {name} job_id=") for name in ("completed", "duplicate", "stale", "dead"))


ENDS = """
SELECT f.job_id, f.state,
    (SELECT count(*) FROM ledger l WHERE l.job_id = f.job_id) AS effects,
    (SELECT count(*) FROM core.dead_letters d WHERE d.job_id = f.job_id) AS letters,
    (SELECT count(*) FROM core.inbox i WHERE i.job_id = f.job_id) AS waiting
FROM core.processed_jobs f WHERE f.job_id = ANY(:ids)
"""


def race(sender: Celery, workers: tuple[Worker, Worker], state: State, folder: Path | None = None) -> list[Any]:
    """Send RACES new jobs twice each, and return their outcomes."""
    for worker in workers:
        worker.log.write_bytes(b"")
    job_ids = [uuid4().hex for _ in range(RACES)]
    send_twice(sender, job_ids, folder)
    until(lambda: sum(map(count_outcomes, workers)) >= 2 * RACES, 120 + RACES, "both copies of each job ended")
    assert all(map(count_outcomes, workers)), "both workers took part"
    if folder is None:  # otherwise first deliveries fail, and one worker may get them all
        assert all(" completed job_id=" in worker.text() for worker in workers), "each worker won a race"
    rows = state.sql(ENDS, ids=job_ids)
    assert {row.job_id for row in rows} == set(job_ids)
    return rows


@pytest.fixture
def workers(start_worker: Callable[..., Worker]) -> tuple[Worker, Worker]:
    return start_worker(concurrency=2), start_worker(concurrency=2)


@on_one_broker
def test_racing_duplicates_leave_one_effect(workers: tuple[Worker, Worker], sender: Celery, state: State) -> None:
    for _ in range(BATCHES):
        rows = race(sender, workers, state)
        assert {tuple(row)[1:] for row in rows} == {("done", 1, 0, 0)}
        if state.sql("SELECT count(*) FROM ledger WHERE note = '1'")[0][0] >= OVERLAPPED:
            return
    raise AssertionError(f"in {BATCHES * RACES} races too few copies overlapped")


@on_one_broker
def test_duplicate_races_with_final_failure(
    workers: tuple[Worker, Worker], sender: Celery, state: State, tmp_path: Path
) -> None:
    """The first delivery fails its last attempt while the second waits for the fence."""
    (switches := tmp_path / "switches").mkdir()
    overlapped = 0
    for _ in range(BATCHES):
        rows = race(sender, workers, state, switches)
        ends = {tuple(row)[1:] for row in rows}
        # The second delivery is stale, unless it reaches the fence in the instant between rollback and record.
        assert ends <= {("done", 1, 0, 0), ("dead", 0, 1, 0)}, ends
        overlapped += sum((switches / row.job_id).read_text() == "1" for row in rows)
        if overlapped >= OVERLAPPED:
            return
    raise AssertionError(f"in {BATCHES * RACES} races too few copies overlapped")


@on_one_broker
def test_copy_that_overtakes_its_original_uses_no_attempt(start_worker, sender, state, tmp_path) -> None:
    """The copy waits four seconds for the original to start and to record an outcome. The job has one attempt."""
    start_worker(options=["-I", "tests.worker.guarantees.stalled_original"])
    gate = tmp_path / "gate"
    sender.send_task("race", kwargs={"pause": 0}, task_id="overtaken", headers={"gate": str(gate)})
    until(gate.exists)
    sender.send_task("credit", task_id="warm-up")  # so that the other process's first imports are not timed
    until(lambda: state.settled("warm-up"), 60)
    sender.send_task("race", kwargs={"pause": 0}, task_id="overtaken", time_limit=3.9)
    until(lambda: state.settled("overtaken"), 60)
    gate.unlink()
    assert (state.effects("overtaken"), state.letters()) == (1, [])

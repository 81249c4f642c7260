"""SIGKILL to a pool process or the whole worker, at any step, leaves exactly one effect."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest
from celery import Celery

from harness.testing import failpoints
from tests.rigs.queues import messages
from tests.rigs.workers import State, Worker, until

Case = tuple[str, str, str, dict[str, int]]
WORK = ("before_fence", "after_fence", "before_commit", "after_commit")
VERDICT = ("before_verdict", "verdict_before_commit", "verdict_after_commit")
RELAY = ("relay_leased", "relay_published")
RETRIED = ("fails_until", {"good": 2})
#: This job kills its own process. The fail point is reached while another process records the crash.
DIES = ("kills_child", {"times": 1})
#: Fail points in order, the process to kill, the task and its arguments. Each job must eventually succeed.
CASES: list[Case] = [
    *((point, "process", "credit", {}) for point in WORK),
    *((point, "process", *RETRIED) for point in (*VERDICT, *RELAY)),
    *((point, "process", *DIES) for point in VERDICT),
    *((point, "worker", "credit", {}) for point in (*WORK, "before_ack", "after_ack")),
    *((point, "worker", *RETRIED) for point in (*VERDICT, *RELAY)),
    *((point, "worker", *DIES) for point in VERDICT[1:]),
    # A message marked as redelivered is counted before it runs.
    ("after_fence before_count", "worker", "credit", {}),
    ("before_commit after_count", "worker", "credit", {}),
]

#: Concurrent workers. They spend most of their time waiting.
LANES = 3

#: Checked at each commit: an effect without a `done` fence, a `done` fence without an effect, or two effects.
WATCH = """
CREATE TABLE broken (job_id text, effects int, fence text);
CREATE SEQUENCE looks;
CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    job text := coalesce(NEW.job_id, OLD.job_id);
    effects int := (SELECT count(*) FROM public.ledger WHERE job_id = job);
    fence text := (SELECT state FROM core.processed_jobs WHERE job_id = job);
BEGIN
    PERFORM nextval('public.looks');
    IF effects <> (fence IS NOT DISTINCT FROM 'done')::int THEN
        INSERT INTO public.broken VALUES (job, effects, fence);
    END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER look AFTER INSERT OR UPDATE OR DELETE ON ledger
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION look();
CREATE CONSTRAINT TRIGGER look AFTER INSERT OR UPDATE OR DELETE ON core.processed_jobs
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION look();
"""


@contextmanager
def watched(state: State) -> Iterator[None]:
    """Check at every commit that effects and fences match."""
    state.sql(WATCH)
    state.sql("INSERT INTO ledger (job_id) VALUES ('half')")
    assert [tuple(row) for row in state.sql("SELECT * FROM broken")] == [("half", 1, None)], (
        "the check detects a violation"
    )
    state.sql("DELETE FROM ledger")
    state.sql("DELETE FROM broken")
    yield
    assert state.sql("SELECT last_value FROM looks")[0][0] > 2 * len(CASES)
    assert state.sql("SELECT * FROM broken") == []


class Lane:
    """A worker with its own service, queue and fail points."""

    def __init__(self, name: str, start_worker: Callable[..., Worker], sender: Celery, folder: Path) -> None:
        self.name, self.sender, self.points = name, sender, folder / name
        self.points.mkdir()
        self.worker = start_worker(
            service=name, task_default_queue=name, environment={failpoints.VARIABLE: str(self.points)}
        )

    def run(self, case: Case, state: State) -> str:
        """Run a job through the fail point, restarting the worker if it dies. Return the job ID."""
        points, who, task, kwargs = case
        job_id = uuid4().hex
        armed = [failpoints.arm(self.points, point, f"kill_{who}", job_id) for point in points.split()]
        self.sender.send_task(task, kwargs=kwargs, task_id=job_id, queue=self.name)
        for point in armed:
            until(lambda point=point: point.fired, 30, f"{case} fires at {point.point}")
            if who == "worker":
                until(lambda: not self.worker.alive, 30, f"{case} kills the worker")
                self.worker.kill()
                self.worker.start()
        until(lambda: state.settled(job_id), 60, f"{case} ends")
        return job_id

    def drain(self, broker_url: str) -> None:
        """Stop the worker and assert that the queue is empty."""
        self.worker.stop()
        if messages(broker_url, self.name):
            # A message returned to the broker because the process recording its outcome died.
            self.worker.start()
            until(lambda: messages(broker_url, self.name) == 0, 20, "the queue is drained")
            self.worker.stop()
        assert messages(broker_url, self.name) == 0


@pytest.mark.slow
def test_kill_at_each_fail_point_leaves_one_effect(
    start_worker: Callable[..., Worker], sender: Celery, state: State, tmp_path: Path, broker_url: str
) -> None:
    def drive(number: int) -> tuple[Lane, list[tuple[Case, str]]]:
        lane = Lane(f"lane{number}", start_worker, sender, tmp_path)
        return lane, [(case, lane.run(case, state)) for case in CASES[number::LANES]]

    with watched(state), ThreadPoolExecutor(LANES) as threads:
        driven = list(threads.map(drive, range(LANES)))
    ended = [pair for _, pairs in driven for pair in pairs]
    assert len(ended) == len(CASES)
    for case, job_id in ended:
        assert (state.fence(job_id), state.effects(job_id)) == ("done", 1), case
        assert state.letter(job_id) is None, case
    for lane, _ in driven:
        lane.worker.terminate()
    for lane, _ in driven:
        lane.drain(broker_url)
    assert state.letters() == []
    assert state.sql("SELECT 1 FROM core.inbox") == []

"""A deadlock reschedules a job at once, on a real worker. Each delivery calls the handler once."""

from uuid import uuid4

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness import Batch, Job, JobTask
from tests.rigs.apps.shop import load, note, run
from tests.rigs.workers import until

DEADLOCK = text("DO $$ BEGIN RAISE 'deadlock detected' USING errcode = '40P01'; END $$")
STARTS = text("SELECT count(*) FROM ledger WHERE job_id = 'started ' || :id")


def define(shop):
    def work(session, job, label, deadlocks):
        note(session, label, job.id)
        if deadlocks and session.scalar(STARTS, {"id": job.id}) <= deadlocks:
            session.execute(DEADLOCK)

    class NotesStart(JobTask):
        def before_start(self, task_id, args, kwargs):
            with shop.sessions.begin() as session:
                note(session, f"started {task_id}", "started")

    @shop.harness.job(name="alone", shared=False, base=NotesStart)
    def alone(session: Session, job: Job, label: str, deadlocks: int) -> None:
        work(session, job, label, deadlocks)

    @shop.harness.job(name="together", shared=False, together=10)
    def together(session: Session, job: Job, label: str, deadlocks: int) -> None:
        work(session, job, label, deadlocks)

    @shop.harness.job(name="batch", shared=False)
    def batch(session: Session, calls: Batch[tuple[str, int]]) -> None:
        for job, call in zip(calls.jobs, calls, strict=True):
            work(session, job, *call)


app = load(define)


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    with run(define, servers, tmp_path_factory.mktemp("deadlocks"), worker_prefetch_multiplier=16) as shop:
        yield shop


def test_two_deadlocks_use_no_attempt_and_each_delivery_runs_the_hooks(shop):
    job_id = shop.alone.delay(label := uuid4().hex, 2).id
    assert shop.wait_for_outcomes(job_id, 3) == ["deferred", "deferred", "completed"]
    assert shop.worker.has_logged(f"completed job_id={job_id} task=alone attempt=1 ")
    assert (shop.notes(label), len(shop.notes(f"started {job_id}"))) == ([job_id], 3)


def test_third_deadlock_uses_an_attempt(shop):
    job_id = shop.alone.delay(uuid4().hex, 3).id
    assert shop.wait_for_outcomes(job_id, 3) == ["deferred"] * 3
    due = "SELECT attempts, available_at > now() + interval '15 s' FROM core.inbox WHERE job_id = :id"
    assert shop.state.sql(due, id=job_id) == [(1, True)]


def test_apply_gets_the_error(shop):
    with pytest.raises(DBAPIError, match="deadlock detected"):
        shop.alone.apply([uuid4().hex, 1], throw=True)


def test_ordering_key_keeps_its_order(shop):
    label = uuid4().hex
    with shop.sessions.begin() as session:
        for number, deadlocks in enumerate([2, 0, 1, 0]):
            shop.harness.enqueue(session, shop.alone.s(label, deadlocks), job_id=f"{label}-{number}", ordering_key="a")
    until(lambda: len(shop.notes(label)) == 4, 25)
    written = shop.state.sql("SELECT note FROM ledger WHERE job_id = :label ORDER BY id", label=label)
    assert written == [(f"{label}-{number}",) for number in range(4)]


@pytest.mark.parametrize("name", ["together", "batch"])
def test_job_that_keeps_deadlocking_does_not_hold_up_those_in_its_transaction(shop, name):
    label, job = uuid4().hex, getattr(shop, name)
    calls = {f"{label}-{number}": (label, 100 if number == 25 else 0) for number in range(40)}
    with shop.sessions.begin() as session:
        for job_id, call in calls.items():
            shop.harness.enqueue(session, job.s(call) if name == "batch" else job.s(*call), job_id=job_id)
    until(lambda: len(shop.notes(label)) == 39, 25)
    assert sorted(shop.notes(label)) == sorted(calls.keys() - {f"{label}-25"})
    until(lambda: (row := shop.state.inbox(f"{label}-25")) and row.attempts == 1, 25)

"""Short jobs reach a pool process in bundles, and one job's failure does not affect the others."""

import functools
import time
from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery

from tests.rigs.held import held
from tests.rigs.workers import State, Worker, on_one_broker, until

pytestmark = pytest.mark.usefixtures("odd_jobs", "no_redelivery")

#: For tests that count deliveries: the relay resends a job whose lease expires while it waits for a process.
LONG_LEASES = {"harness_lease": 300, "harness_recount_lease": 300}


def send(sender: Celery, count: int, task: str = "mixed", **kwargs: object) -> list[str]:
    ids = [uuid4().hex for _ in range(count)]
    for job_id in ids:
        sender.send_task(task, kwargs=kwargs, task_id=job_id)
    return ids


def done(state: State, count: int) -> bool:
    return bool(state.sql("SELECT count(*) FROM core.processed_jobs WHERE state = 'done'")[0][0] == count)


def ids_in(answer: Any) -> set[str]:
    """Return the task IDs in an `inspect` reply."""
    return {one["id"] for tasks in (answer or {}).values() for one in tasks}


def test_each_job_of_a_bundle_has_its_own_outcome(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    # Failures are recorded when the bundle ends, so no later job may kill the process.
    ways = ("kills", "cuts", "sets", "hangs", "fails", "")
    worker = start_worker(worker_prefetch_multiplier=16, **LONG_LEASES)
    send(sender, 30)  # now the worker knows that they are short
    until(lambda: done(state, 30), 30, "the first ones")
    bad = {job_id: what for what in ways for job_id in send(sender, 1, what=what)}
    good = send(sender, 60)
    again = good[::10]
    for job_id in again:
        sender.send_task("mixed", task_id=job_id)
    until(lambda: done(state, 96), 60, worker.text()[-3000:])
    rows = state.sql("SELECT job_id, note FROM ledger")
    assert len(rows) == len({row.job_id for row in rows}) == 96
    tries = {row.job_id: row.note.split()[1:] for row in rows}
    for job_id, what in bad.items():
        expected = {"fails": ["2", "1"], "kills": ["2", "1"], "hangs": ["2", "1"], "cuts": ["1", "2"]}
        assert tries[job_id] == expected.get(what, ["1", "1"]), what
    # The other jobs needed only one delivery.
    assert {tuple(tries[job_id]) for job_id in good} == {("1", "1")}
    assert state.letters() == []
    until(lambda: state.sql("SELECT count(*) FROM core.inbox")[0][0] == 0, 30, "nothing left")


def test_next_bundle_runs_while_the_last_is_acknowledged(start_worker, sender, state, tmp_path) -> None:
    modules = "tests.rigs.apps.bundling,tests.features.bundles.stalled_parent"
    worker = start_worker(concurrency=1, options=["-I", modules], worker_prefetch_multiplier=16, harness_bundle=2)
    send(sender, 30, "gated")
    until(lambda: done(state, 30), 60, "the first ones")
    (stall := tmp_path / "stall").touch()
    with held(worker, sender) as ids:
        ids += [sender.send_task("gated", task_id=str(stall)).id, *send(sender, 3, "gated")]
    until(lambda: state.effects(ids[2]) == 1, 30, "a job of the second bundle")
    assert state.effects(ids[0]) == 1


def test_slow_job_does_not_delay_its_bundle(start_worker, sender, state, tmp_path) -> None:
    start_worker(worker_prefetch_multiplier=16)
    send(sender, 60, "gated")
    until(lambda: done(state, 60), 60, "the first ones")
    gate = tmp_path / "gate"
    [slow] = send(sender, 1, "gated", gate=str(gate))
    send(sender, 30, "gated")
    until(lambda: gate.exists() and done(state, 90), 30, "all but the slow one")
    assert state.effects(slow) == 0
    gate.unlink()
    until(lambda: done(state, 91), 30, "the slow one")


@on_one_broker
def test_revoking_a_waiting_job_creates_a_dead_letter(start_worker, sender, state, tmp_path) -> None:
    start_worker(worker_prefetch_multiplier=16, concurrency=1)
    gate = tmp_path / "gate"
    [running] = send(sender, 1, "gated", gate=str(gate))
    until(gate.exists)
    waiting = send(sender, 5, "gated")
    worker = sender.control.inspect(timeout=2, limit=1)
    until(lambda: ids_in(worker.reserved()) == set(waiting), 30, "they wait")
    assert until(lambda: ids_in(worker.active())) == {running}
    assert sender.control.revoke(waiting[2], reply=True, timeout=30, limit=1)
    gate.unlink()
    assert until(lambda: state.letter(waiting[2])).reason == "revoked"
    until(lambda: done(state, 5), 30, "the others")


@pytest.mark.slow
@on_one_broker
def test_terminating_one_job_spares_the_others(start_worker, sender, state, tmp_path) -> None:
    start_worker(worker_prefetch_multiplier=16, concurrency=1)
    send(sender, 40, "gated")
    until(lambda: done(state, 40), 30, "the first ones")
    gate = tmp_path / "gate"
    ids = send(sender, 1, "gated") + send(sender, 1, "gated", gate=str(gate)) + send(sender, 8, "gated")
    worker = sender.control.inspect(timeout=2, limit=1)
    until(lambda: gate.exists() and ids[1] in ids_in(worker.active()), 30, "the job is running")
    sender.control.revoke(ids[1], terminate=True, signal="SIGKILL")
    assert until(lambda: state.letter(ids[1])).reason == "revoked"
    until(lambda: done(state, 49), 30, "the others")


@on_one_broker
def test_together_jobs_share_a_transaction(start_worker: Callable[..., Worker], sender: Celery, state: State) -> None:
    state.sql("CREATE TABLE hot AS SELECT 0 AS n")
    start_worker(worker_prefetch_multiplier=40, options=["-I", "tests.rigs.apps.patient_bundles"])
    send(sender, 40, "shares")
    until(lambda: done(state, 40), 30, "the first ones")
    ids = send(sender, 60, "shares") + send(sender, 1, "shares", what="fails") + send(sender, 60, "shares")
    until(lambda: done(state, 161), 30, "one has failed, and all are done")
    rows = state.sql("SELECT job_id, note FROM ledger")
    assert len(rows) == len({row.job_id for row in rows}) == 161
    assert len({row.note for row in rows if row.job_id in ids}) < 121, "some have shared one"
    # Two processes contend for one row.
    send(sender, 200, "shares", what="hot")
    until(lambda: done(state, 361), 30, "all have written the row")
    assert state.sql("SELECT n FROM hot")[0].n == 200
    assert state.letters() == []


@pytest.mark.slow
@on_one_broker
def test_batch_failure_costs_other_jobs_no_attempt(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    worker = start_worker(
        worker_prefetch_multiplier=40, options=["-I", "tests.rigs.apps.patient_bundles"], **LONG_LEASES
    )
    for sent in range(60, 1200, 60):
        send(sender, 60, "lists", several="")
        until(functools.partial(done, state, sent), 30, "the first ones")
        if state.sql("SELECT count(*) FROM ledger WHERE note NOT LIKE '1 %'")[0][0]:
            break
    else:
        pytest.fail("none go together")
    # One that fails or kills runs alone the next time. The others may lose a delivery to it, but no attempt.
    ends = {"": [("1", "1")], "fails": [("2", "1")], "kills": [("2", "1")]}
    for what, expected in ends.items():
        good = send(sender, 30, "lists", several="")
        bad = send(sender, 1, "lists", several=what)
        good += send(sender, 50, "lists", several="")
        sent += 81
        until(functools.partial(done, state, sent), 30, worker.text()[-3000:])
        rows = {row.job_id: row.note.split() for row in state.sql("SELECT job_id, note FROM ledger")}
        assert len(rows) == state.sql("SELECT count(*) FROM ledger")[0][0] == sent
        assert tuple(rows[bad[0]][1:]) in expected, what
        assert {rows[job_id][1] for job_id in good} == {"1"}, what
        assert {rows[job_id][0] for job_id in good} != {"1"}, f"some jobs were batched despite one that {what}"
    assert state.letters() == []
    until(lambda: state.sql("SELECT count(*) FROM core.inbox")[0][0] == 0, 30, "nothing left")


@pytest.mark.slow
@on_one_broker
def test_terminating_one_batch_job_spares_the_others(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    worker = start_worker(worker_prefetch_multiplier=40, concurrency=1)
    send(sender, 60, "lists", several="")
    until(lambda: done(state, 60), 30, "the first ones")
    send(sender, 1, "lists", several="sleeps")  # so that the others wait together
    good, bad = send(sender, 10, "lists", several=""), send(sender, 1, "lists", several="hangs")
    good += send(sender, 10, "lists", several="")
    inspect = sender.control.inspect(timeout=2, limit=1)
    until(lambda: state.sql("SELECT count(*) FROM ledger")[0][0] > 60 and ids_in(inspect.active()), 20, "at work")
    time.sleep(0.3)
    sender.control.revoke(bad[0], terminate=True, signal="SIGKILL")
    until(lambda: state.letter(bad[0]), 20, worker.text()[-3000:])
    assert state.letter(bad[0]).reason == "revoked"
    until(lambda: done(state, 81), 20, "the others")

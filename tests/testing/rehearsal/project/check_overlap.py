"""Two jobs that overlap, the faults that a careful handler still loses to, and remedies that rest on facts."""

import pytest
import shop
from accounts import create_account, get_balance, list_failures, prepare, rehearse_faulty

from harness.testing import RehearsalError, RehearsalFailed

AT_THE_COMMIT = "a second job before the job's commit"
AT_THE_FLUSH = "a second job before the job's final flush"


def get_line(function, offset):
    return f"shop.py:{getattr(function, '__wrapped__', function).__code__.co_firstlineno + offset}"


def rehearse_sweep(worker, task, **options):
    accounts = []

    def prepare_sweep():
        accounts.append(create_account())
        with shop.SessionLocal.begin() as session:
            shop.set_status(session, accounts[-1], "due")
        return task.s()

    places = (get_line(shop.credit, 1), get_line(shop.set_status, 1))
    faults = [*(f"a second job before the write at {place}" for place in places), AT_THE_COMMIT]
    return worker.rehearse(prepare_sweep, lambda: get_balance(accounts[-1]), only=faults, **options)


def test_sweep_that_selects_and_then_credits_fails(worker):
    with pytest.raises(RehearsalFailed, match=r"(?s)lock=.*with_for_update") as failed:
        rehearse_sweep(worker, shop.sweeps)
    assert list_failures(failed.value.rehearsal) == [("overlap", 1000)] * 3


def test_sweep_with_a_lock_passes(worker):
    assert [trial.value for trial in rehearse_sweep(worker, shop.sweeps_with_a_lock)] == [500] * 3


def test_periodic_job_that_reads_and_then_writes_fails(worker):
    [trial] = rehearse_faulty(worker, shop.reads_then_writes, only=AT_THE_FLUSH)
    assert trial.value == 500
    assert trial.ending.endswith("Two runs in a row leave 1000")


@pytest.mark.parametrize(
    ("task", "value"),
    [
        (shop.increments, 1000),
        (shop.charge, 1000),  # which locks its row
        (shop.reads_then_writes_alone, 1000),
        (shop.reads_then_writes_or_skips, 500),
    ],
    ids=lambda each: getattr(each, "name", ""),
)
def test_job_that_keeps_its_runs_apart_passes(worker, task, value):
    [trial] = worker.rehearse(prepare(task), get_balance, overlap=True, only=AT_THE_COMMIT)
    assert trial.value == value


@pytest.mark.parametrize(("task", "overlap"), [(shop.reads_then_writes, False), (shop.increments, None)])
def test_overlap_is_off(worker, task, overlap):
    with pytest.raises(RehearsalError, match="has no fault"):
        worker.rehearse(prepare(task), get_balance, overlap=overlap, only=AT_THE_COMMIT)


def test_lasting_error_hits_the_write_before_a_send(worker):
    fault = f"a lasting error in the statement at {get_line(shop.credit, 1)}"
    for task in (shop.gives_up_and_sends, shop.gives_up_and_reports, shop.gives_up_after_a_retry):
        [trial] = rehearse_faulty(worker, task, only=fault)
        assert trial.value == 0
        assert trial.remedy.startswith("The handler caught the error")


def test_swallowed_operational_error_is_found(worker):
    place = f"the statement at {get_line(shop.credit, 1)}, pass 1"
    faults = [f"an error in {place}", f"disconnected at {place}"]
    rehearsal = rehearse_faulty(worker, shop.swallows_an_outage, only=faults)
    assert [(trial.verdict, trial.value) for trial in rehearsal] == [("right", 500), ("wrong", 0)]


def rehearse_calls(worker, task, fault):
    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare(task), lambda account, _: int(shop.cache.get(f"calls:{account}") or 0), only=fault)
    return failed.value.rehearsal[0]


@pytest.mark.parametrize("task", [shop.calls_a_provider, shop.calls_a_provider_and_sends], ids=lambda task: task.name)
def test_repeated_call_blames_neither_a_commit_nor_a_send(worker, task):
    trial = rehearse_calls(worker, task, "killed after the handler")
    assert trial.value == 2
    assert "idempotency key" in trial.remedy
    assert "delay" not in trial.remedy


def test_remedy_names_a_send_that_the_next_run_has_skipped(worker):
    task = shop.tracked_sends_after_its_commit
    [trial] = rehearse_faulty(worker, task, only=f"killed after the commit at {get_line(task, 5)}")
    assert trial.value == 0
    assert "the next run did not get to send shop.increments." in trial.remedy


def test_remedy_names_the_line_of_a_lost_callback(worker):
    trial = rehearse_calls(worker, shop.calls_after_its_commit, "killed after the job's commit")
    assert f"the callback at {get_line(shop.calls_after_its_commit, 2)} was lost" in trial.remedy
    assert trial.ending == "ended as done, with a dead letter for the work after its commit"
    assert shop.harness.dead_letters().count() == 0

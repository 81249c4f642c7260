"""Each form of job, and tracked tasks."""

import pytest
import shop
from accounts import get_balance, list_failures, prepare, rehearse_faulty


def test_default_job_gets_every_fault(harness_worker):
    rehearsal = harness_worker.rehearse(prepare(shop.charge), get_balance)
    line = shop.charge.__wrapped__.__code__.co_firstlineno + 2
    assert [trial.fault for trial in rehearsal] == [
        "a duplicate after the first run",
        "a duplicate during the first run",
        f"an error in the statement at shop.py:{line}",
        "an error in the job's final flush, pass 1",
        "an error in the job's final flush, pass 2",
        "a lasting error in the job's final flush",
        f"disconnected at the statement at shop.py:{line}",
        "disconnected at the job's final flush, pass 1",
        f"killed at the statement at shop.py:{line}",
        "killed before the job's commit",
        "killed after the job's commit",
        "killed after the handler",
    ]
    assert {(trial.verdict, trial.value) for trial in rehearsal} == {("right", 500)}
    assert (rehearsal.lasting_error.value_before_replay, rehearsal.lasting_error.was_replayed) == (0, True)


def test_error_aborts_the_transaction(worker):
    rehearsal = worker.rehearse(prepare(shop.swallows_in_an_aborted_transaction), get_balance, max_faults=5)
    assert rehearsal.lasting_error.was_replayed
    assert shop.cache.get("sqlstate") == b"P0001"


def test_deferred_commits_are_not_commits(worker):
    rehearsal = worker.rehearse(prepare(shop.charge_with_deferred_commits), get_balance)
    assert [trial.fault for trial in rehearsal if trial.kind == "kill_after_commit"] == [
        "killed after the job's commit"
    ]


def test_tracked_task_doubles_its_write(worker):
    assert list_failures(rehearse_faulty(worker, shop.tracked_unguarded)) == [
        ("duplicate_after", 1000),
        ("duplicate_during", 1000),
        ("kill_after_commit", 1000),
        ("kill_after_handler", 1000),
    ]


def test_duplicate_overlaps_a_tracked_task(worker):
    rehearsal = rehearse_faulty(worker, shop.tracked_checks_first)
    assert list_failures(rehearsal) == [("duplicate_during", 1000)]
    assert "not deduplicated" in rehearsal.failed[0].remedy


@pytest.mark.parametrize("task", [shop.tracked_with_once, shop.tracked_with_a_base_class], ids=lambda task: task.name)
def test_guarded_tracked_task_survives(worker, task):
    rehearsal = worker.rehearse(prepare(task), get_balance)
    assert [trial.kind for trial in rehearsal].count("kill_after_commit") == 1  # none in the hook
    assert (rehearsal.lasting_error.value_before_replay, rehearsal.lasting_error.was_replayed) == (0, True)


def test_sent_jobs_are_waited_for(worker):
    rehearsal = worker.rehearse(prepare(shop.sends_others), get_balance, max_faults=6)
    assert rehearsal.expected == 500
    assert "waiting for shop.charge: it is not due within 15 s" in rehearsal.left_out
    assert "waiting for shop.delete_upload: the worker does not consume its queue 'files'" in rehearsal.left_out

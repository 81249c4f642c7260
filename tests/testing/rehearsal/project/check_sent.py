"""Faults in the jobs that the job under test sends, and the remedies for a lost row or call."""

import pytest
import senders
import shop
from accounts import create_account, get_balance, list_failures, prepare

from harness.testing import RehearsalError, RehearsalFailed

KILLED = "killed after the handler"


def count_calls(account, *_):
    return int(shop.cache.get(f"calls:{account}") or 0)


def fail(worker, prepare, observe, **options):
    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare, observe, **options)
    return failed.value.rehearsal


def test_sent_job_gets_the_faults_that_it_gets_alone(worker):
    rehearsal = worker.rehearse(prepare(senders.sends, "shop.increments"), get_balance)
    sent = [trial for trial in rehearsal if trial.fault.startswith("shop.increments: ")]
    statement = f"the statement at shop.py:{shop.credit.__code__.co_firstlineno + 1}"
    assert [trial.fault.removeprefix("shop.increments: ") for trial in sent] == [
        "a duplicate after the first run",
        "a duplicate during the first run",
        f"an error in {statement}",
        f"a lasting error in {statement}",
        f"disconnected at {statement}",
        f"killed at {statement}",
        "killed before the job's commit",
        "killed after the job's commit",
        KILLED,
    ]
    assert {(trial.verdict, trial.value) for trial in rehearsal} == {("right", 500)}
    assert (sent[3].value_before_replay, sent[3].was_replayed) == (0, True)
    assert f"duplicate job_id={sent[0].job_id}" in worker.text()
    assert shop.harness.dead_letters().count() == 0


def test_duplicates_of_a_sent_tracked_task_are_found(worker):
    faults = [f"shop.tracked_unguarded: a duplicate {when} the first run" for when in ("after", "during")]
    rehearsal = fail(worker, prepare(senders.sends, "shop.tracked_unguarded"), get_balance, only=faults)
    assert list_failures(rehearsal) == [("duplicate_after", 1000), ("duplicate_during", 1000)]
    assert f"\n  {faults[0]} " in str(rehearsal)
    assert "not deduplicated" in rehearsal[0].remedy


def test_sent_job_with_an_unknown_outcome_is_not_verified(worker):
    faults = [KILLED, f"shop.calls_a_bank: {KILLED}"]
    rehearsal = worker.rehearse(prepare(senders.sends, "shop.calls_a_bank"), get_balance, only=faults)
    assert [(trial.verdict, trial.was_replayed) for trial in rehearsal] == [("right", False), ("not_verified", False)]


def test_each_path_of_a_sent_task_gets_faults(worker):
    """The first job to run sends no mail, so only a fault in a later one shows the repeat."""
    faults = [f"senders.mails_if_paid: {KILLED}", f"senders.mails_if_paid #2: {KILLED}"]
    rehearsal = fail(worker, prepare(senders.sends_two_kinds), count_calls, only=faults)
    assert [trial.value for trial in rehearsal] == [3, 2]
    assert "idempotency key" in rehearsal[0].remedy


def test_sent_jobs_that_wait_for_one_row_survive(worker):
    fault = "shop.charge: a duplicate during the first run"
    assert worker.rehearse(prepare(senders.sends_two, "shop.charge"), get_balance, only=fault).expected == 1000


def test_sent_jobs_that_race_are_told_to_lock(worker):
    task = senders.pays_without_a_lock.name
    fault = f"{task}: a duplicate during the first run"
    [trial] = fail(worker, prepare(senders.sends_two, task), get_balance, only=fault)
    assert trial.value == 1000
    assert "If they share a row" in trial.remedy


def test_sweep_whose_row_stays_due_is_told_to_accept(worker):
    options = {"only": "a second job before the job's commit", "overlap": True}
    [trial] = fail(worker, prepare(senders.marks), get_balance, **options)
    assert trial.remedy.startswith("The second job sent nothing")
    assert worker.rehearse(prepare(senders.marks), get_balance, accept=[500], **options)


def test_sent_job_that_fails_without_a_fault_is_named(worker):
    with pytest.raises(RehearsalError, match=r"has sent senders\.is_refused, which failed: .*account is closed"):
        worker.rehearse(prepare(senders.sends, "senders.is_refused"), get_balance)


def test_untracked_task_is_left_out(worker):
    rehearsal = worker.rehearse(prepare(senders.sends, "shop.untracked"), get_balance, max_faults=4)
    assert "faults in shop.untracked: it is neither a job nor tracked" in rehearsal.left_out


def test_sweep_that_leaves_a_row_is_told_to_send_jobs_or_accept(worker):
    accounts = []

    def prepare_sweep():
        accounts.append(create_account())
        with shop.SessionLocal.begin() as session:
            shop.set_status(session, accounts[-1], "due")
        return senders.leaves_a_failed_row.s()

    def observe():
        with shop.SessionLocal() as session:
            return get_balance(accounts[-1]), shop.get_status(session, accounts[-1])

    fault = f"an error in the statement at shop.py:{shop.credit.__code__.co_firstlineno + 1}"
    [trial] = fail(worker, prepare_sweep, observe, only=fault)
    assert "one job for each row" in trial.remedy
    assert "accept=" in trial.remedy
    assert "Raise it again" not in trial.remedy
    assert worker.rehearse(prepare_sweep, observe, only=fault, accept=[(0, "due")])


def test_lost_call_is_told_to_move_into_a_sent_job(worker):
    line = senders.calls_after_its_flag.__wrapped__.__code__.co_firstlineno + 5
    fault = f"killed after the commit at senders.py:{line}"
    [trial] = fail(worker, prepare(senders.calls_after_its_flag), count_calls, only=fault)
    assert trial.value == 0
    assert "Move the call into a job that this one sends" in trial.remedy
    assert "idempotency key" not in trial.remedy
    kills = ["killed after the job's commit", "senders.calls_with_a_key: killed before the job's commit"]
    assert worker.rehearse(prepare(senders.sends_the_call), count_calls, only=kills).expected == 1

"""Checkpoints, external effects, waits, loops and the report."""

import re
import threading
from unittest import mock

import pytest
import shop
from accounts import create_account, get_balance, list_failures, prepare, rehearse_faulty

from harness.testing import RehearsalFailed


def test_checkpoints_are_commits(worker):
    rehearsal = worker.rehearse(prepare(shop.charge_with_checkpoints), get_balance)
    kills = [trial.fault.rpartition(", ")[2] for trial in rehearsal if trial.kind == "kill_after_commit"]
    assert kills == ["pass 1", "pass 2", "pass 5", "killed after the job's commit"]
    assert rehearsal.lasting_error.value_before_replay == 400


def test_job_that_ignores_its_checkpoints_fails(worker):
    rehearsal = rehearse_faulty(worker, shop.charge_ignoring_its_checkpoints)
    assert ("kill_after_commit", 750) in list_failures(rehearsal)


def test_checkpoint_after_an_own_commit_leaves_a_gap(worker):
    rehearsal = rehearse_faulty(worker, shop.charge_with_late_checkpoints)
    assert list_failures(rehearsal) == [("kill_after_commit", 1000), ("kill_before_commit", 1000)]


def test_job_with_options_survives(worker):
    rehearsal = worker.rehearse(prepare(shop.charge_with_options), get_balance)
    assert [trial.kind for trial in rehearsal].count("error") == 1  # none in job.progress()


def test_record_has_the_status_before_the_replay(worker):
    def observe(account, cents):
        with shop.SessionLocal() as session:
            return shop.get_status(session, account), get_balance(account)

    rehearsal = worker.rehearse(prepare(shop.charge_with_a_status), observe)
    assert rehearsal.expected == ("done", 500)
    assert rehearsal.lasting_error.value_before_replay == ("failed", 0)


def test_unknown_outcome_is_not_replayed(worker):
    def count_calls(account, cents):
        return int(shop.cache.get(f"calls:{account}") or 0), get_balance(account)

    kills = ["killed after the handler", "killed before the job's commit", "killed after the job's commit"]
    rehearsal = worker.rehearse(prepare(shop.calls_a_bank), count_calls, only=kills)
    assert [(trial.verdict, trial.value, trial.was_replayed) for trial in rehearsal] == [
        ("not_verified", (1, 0), False),
        ("not_verified", (1, 0), False),
        ("right", (1, 500), False),
    ]
    assert "was NOT VERIFIED under 2 of 3 faults, and survived 1." in str(rehearsal)
    assert "2 faults could not be verified" in str(rehearsal)


def test_job_that_is_still_not_ready_is_not_verified(worker):
    rehearsal = worker.rehearse(prepare(shop.waits_for_its_lock, 600), get_balance)
    assert [trial.kind for trial in rehearsal.not_verified] == ["kill_before_commit", "kill_after_commit"]
    assert rehearsal.not_verified[0].ending == "still waits with NotReady"
    assert shop.harness.dead_letters().count() == 0


def test_job_that_hangs_is_stuck(worker):
    line = shop.unguarded_corrected.__wrapped__.__code__.co_firstlineno + 2
    faults = [f"killed before the commit at shop.py:{line}", "killed after the handler"]
    rehearsal = rehearse_faulty(worker, shop.blocks_on_its_lock, only=faults, seconds=8)
    assert [trial.verdict for trial in rehearsal] == ["stuck", "right"]


def test_send_after_the_commit_is_lost(worker):
    rehearsal = rehearse_faulty(worker, shop.sends_after_its_commit)
    assert ("kill_after_commit", 0) in list_failures(rehearsal)
    assert "harness.enqueue()" in rehearsal.failed[-1].remedy


def test_swallowed_commit_fails_although_an_alert_still_waits(worker):
    trial, disconnected = rehearse_faulty(worker, shop.swallows_a_failed_commit).failed
    assert disconnected.fault.startswith("disconnected at the commit at shop.py:")
    assert trial.fault.startswith("an error in the commit at shop.py:")
    assert trial.ending.endswith("which still waits: the worker does not consume its queue 'alerts'")


def test_statements_on_the_engine_of_the_harness_get_faults(worker):
    failures = list_failures(rehearse_faulty(worker, shop.uses_the_engine_of_the_harness))
    assert {("error", 0), ("kill_after_commit", 0)} <= set(failures)


def test_unseen_statements_are_not_verified(worker):
    rehearsal = worker.rehearse(prepare(shop.uses_a_raw_cursor), get_balance)
    assert [trial.fault for trial in rehearsal.not_verified] == ["an error in a statement"]


def test_unseen_commit_is_left_out(worker):
    rehearsal = worker.rehearse(prepare(shop.commits_in_a_hook), get_balance, max_faults=4)
    assert any(each.startswith("faults at commits: the handler made none") for each in rehearsal.left_out)


def test_lasting_error_is_bounded(worker):
    trial = worker.rehearse(prepare(shop.retries_for_ever), get_balance, max_faults=4).lasting_error
    assert (trial.value, trial.was_replayed) == (500, False)
    assert "once the error was lifted" in trial.ending


@pytest.mark.parametrize(("passes", "left_out"), [(100, "97"), (10_000, "9,997")], ids=["short", "long"])
def test_loop_is_left_out(worker, passes, left_out):
    rehearsal = worker.rehearse(lambda: shop.loops.s(create_account(), passes), get_balance, max_faults=4, seconds=120)
    assert len(rehearsal) == 4
    assert rehearsal.left_out[0].startswith(
        f"{left_out} faults between the second and the last pass of the statement at"
    )
    assert re.fullmatch(r"10 more, such as 'an error in .*', because max_faults is 4", rehearsal.left_out[1])


def test_fallback_can_be_accepted(worker):
    rehearsal = worker.rehearse(prepare(shop.swallows), get_balance, accept=[0], max_faults=4)
    assert (rehearsal.lasting_error.verdict, rehearsal.lasting_error.value) == ("right", 0)


def test_failure_names_a_fault_that_can_be_rerun_alone(worker):
    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare(shop.unguarded), get_balance, max_faults=4)
    head, row, *_, last = str(failed.value).splitlines()
    assert head == "1 of 4 faults changed the result of shop.unguarded, which should be 500:"
    assert row == "  killed after the handler    1000    ended as done, without a dead letter"
    assert last.endswith("rehearse(…, only='killed after the handler')")
    assert len(rehearse_faulty(worker, shop.unguarded, only="killed after the handler")) == 1


def test_exception_of_observe_is_a_wrong_value(worker):
    def get_entry(account, cents):
        with shop.SessionLocal() as session:
            return session.query(shop.Entry).filter_by(account=account).one().cents

    with pytest.raises(RehearsalFailed, match="observe raised MultipleResultsFound"):
        worker.rehearse(prepare(shop.unguarded), get_entry, only="killed after the handler")


@pytest.mark.parametrize("call", ["charge", mock.call(500)], ids=["plain", "mock"])
def test_object_that_later_runs_change_is_compared_as_it_was(worker, call):
    calls = []  # as a mock server keeps them: one list for all runs

    def observe(account, cents):
        calls[:] = [call] * (get_balance(account) // cents)
        return get_balance(account) > 0, {"calls": calls}

    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare(shop.unguarded), observe, only="killed after the handler")
    assert failed.value.rehearsal.expected == (True, {"calls": [call]})


@pytest.mark.parametrize("charged", [object(), threading.Lock()], ids=["unequal copy", "no copy"])
def test_value_without_an_equal_copy_is_compared_itself(worker, charged):
    def observe(account, cents):
        return get_balance(account) == cents and charged

    assert worker.rehearse(prepare(shop.charge), observe, only="killed after the handler").expected is charged

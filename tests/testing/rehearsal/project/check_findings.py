"""Each fault that a rehearsal must find, beside its corrected twin."""

import pytest
import shop
from accounts import get_balance, list_failures, prepare, rehearse_faulty

ERROR, LASTING, CUT = ("error", 0), ("lasting_error", 0), ("lost_connection", 0)
#: For each faulty job: the faults that change its balance, and words of their remedy.
FINDINGS = {
    "unguarded": ([("kill_after_commit", 1000), ("kill_after_handler", 1000)], "guard each write with once()"),
    "stale_lock": ([("kill_before_commit", 0)], "replace a lock with lock="),
    "locked_transaction": ([("kill_in_handler", 0)], "replace a lock with lock="),
    "helper_commits": (
        [*[ERROR] * 2, LASTING, *[CUT] * 2, ("kill_after_commit", 0), ("kill_before_commit", 0)],
        "flush in helpers",
    ),
    "except_commits": ([ERROR, LASTING], "roll back first in an except block"),
    "swallows": ([ERROR, LASTING], "Raise it again"),
    "cache_flag": (
        [ERROR, LASTING, CUT, ("kill_in_handler", 0), ("kill_before_commit", 0), ("kill_after_handler", 0)],
        "Keep a flag in a row",
    ),
    "deletes_its_file": ([("kill_before_commit", 0), ("kill_after_handler", 0)], "Delete a file in a second job"),
    "returns_early": (
        [*[ERROR] * 3, LASTING, *[CUT] * 3, ("kill_after_commit", 0), ("kill_before_commit", 0)],
        "return early only for the final status",
    ),
}


@pytest.mark.parametrize("name", FINDINGS)
def test_faulty_job_fails(worker, name):
    failures, remedy = FINDINGS[name]
    rehearsal = rehearse_faulty(worker, getattr(shop, name))
    assert list_failures(rehearsal) == failures
    assert {(trial.ending, remedy in trial.remedy) for trial in rehearsal.failed} == {
        ("ended as done, without a dead letter", True)
    }


@pytest.mark.parametrize("name", FINDINGS)
def test_corrected_twin_passes(worker, name):
    rehearsal = worker.rehearse(prepare(getattr(shop, f"{name}_corrected")), get_balance)
    assert {(trial.verdict, trial.value) for trial in rehearsal} == {("right", 500)}

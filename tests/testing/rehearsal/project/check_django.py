"""Jobs and a tracked task on Django, under pytest-django."""

import os
from pathlib import Path

import pytest
from django.db import connection
from django.test import TestCase
from django_shop import tasks
from django_shop.models import Account

from harness.testing import RehearsalError, RehearsalFailed, Worker

pytestmark = pytest.mark.django_db(transaction=True)


def prepare(task):
    return lambda: task.s(Account.objects.create().pk, 500)


def get_balance(account, cents):
    return Account.objects.get(pk=account).balance


def rehearse_faulty(worker, task):
    with pytest.raises(RehearsalFailed) as failed:
        worker.rehearse(prepare(task), get_balance)
    return failed.value.rehearsal


def list_faults(rehearsal, kind):
    return [trial.fault for trial in rehearsal if trial.kind == kind]


def test_job_survives(harness_worker):
    assert connection.Database.__name__ == os.environ["DRIVER"]
    rehearsal = harness_worker.rehearse(prepare(tasks.charge), get_balance)
    assert len(list_faults(rehearsal, "error")) == 4  # neither the savepoints nor the cached query
    assert list_faults(rehearsal, "kill_after_commit") == ["killed after the job's commit"]
    assert rehearsal.left_out == ("1 step that only one of the undisturbed runs took, as to fill a cache",)


def test_swallowed_error_is_found(worker):
    assert [trial.kind for trial in rehearse_faulty(worker, tasks.swallows).failed] == ["error", "lasting_error"]


def test_lost_on_commit_callback_is_found(worker):
    rehearsal = rehearse_faulty(worker, tasks.sends_on_commit)
    assert [trial.fault for trial in rehearsal.failed] == ["killed after the job's commit"]
    line = tasks.sends_on_commit.__wrapped__.__code__.co_firstlineno + 2
    assert f"the callback at tasks.py:{line} was lost" in rehearsal.failed[0].remedy


def test_async_statements_have_their_lines(worker):
    faults = list_faults(worker.rehearse(prepare(tasks.charge_async), get_balance), "error")
    assert [fault.rpartition(":")[0] for fault in faults] == ["an error in the statement at tasks.py"] * 2


def test_statement_under_async_to_sync_has_the_line_of_its_await(worker):
    fault = f"an error in the statement at tasks.py:{tasks.credit_async.__code__.co_firstlineno + 1}"
    [trial] = worker.rehearse(prepare(tasks.runs_a_coroutine), get_balance, only=fault)
    assert trial.value == 500


def test_async_job_survives_a_lost_connection_in_its_enqueue(worker):
    fault = f"disconnected at the statement at tasks.py:{tasks.enqueues_async.__wrapped__.__code__.co_firstlineno + 2}"
    [trial] = worker.rehearse(prepare(tasks.enqueues_async), get_balance, only=fault)
    assert (trial.value, trial.was_replayed) == (500, False)


def test_guarded_job_survives(worker):
    assert len(list_faults(worker.rehearse(prepare(tasks.guarded), get_balance), "kill_after_commit")) == 1


def test_write_in_autocommit_mode_is_a_commit(worker):
    rehearsal = rehearse_faulty(worker, tasks.returns_early)
    assert [(trial.value, trial.was_replayed) for trial in rehearsal if trial.kind == "kill_after_commit"] == [
        (0, True),
        (500, True),
    ]


@pytest.mark.django_db
class TestInsideATransaction(TestCase):
    def test_is_refused(self):
        worker = Worker("django_shop.celery", Path("unused"), broker_url="", database_url="", service="shop")
        with pytest.raises(RehearsalError, match="TransactionTestCase"):
            worker.rehearse(prepare(tasks.charge), get_balance)

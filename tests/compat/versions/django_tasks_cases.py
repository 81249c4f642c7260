"""The contract of `django.tasks`, on a real worker. `test_django_tasks.py` runs these in a process of their own."""

import asyncio
import os
import pickle
from datetime import timedelta

import django
import pytest
from django.db import connection, transaction
from django.tasks import default_task_backend, task
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.utils import timezone
from sqlalchemy import text

from harness import Cancelled, RetryLater
from harness.maintenance.replay import replay
from tests.compat.versions import django_tasks_app as project
from tests.compat.versions.django_tasks_app import echo, fails, harness
from tests.rigs.workers import State, until

state = State(os.environ["HARNESS_DATABASE_URL"])


def finish(result):
    until(lambda: result.refresh() or result.is_finished, 60, "the task ends")
    return result


def notes(result):
    return [row.note for row in state.sql("SELECT note FROM ledger WHERE job_id = :id ORDER BY id", id=result.id)]


def test_task_is_sent_only_if_its_transaction_commits():
    with transaction.atomic():
        kept = echo.enqueue(1, (2,), job=3, observed=True)
        with transaction.atomic():
            lost = echo.enqueue()
            assert echo.get_result(lost.id) == lost
            transaction.set_rollback(True)
    with pytest.raises(TaskResultDoesNotExist):
        lost.refresh()
    assert finish(kept).return_value == [[1, [2]], {"job": 3, "observed": True}]
    found = default_task_backend.get_result(kept.id)
    assert (found.task, found.args, found.attempts, found.errors, found.backend) == (echo, [1, [2]], 1, [], "default")
    assert found.enqueued_at <= found.started_at == found.last_attempted_at <= found.finished_at <= timezone.now()
    assert notes(kept) == ["READY", "RUNNING", "SUCCESSFUL"]
    assert django.VERSION < (6, 1) or pickle.loads(pickle.dumps(found.task)) == echo


@pytest.mark.parametrize("kind", ["Invoice", "decimal"])
def test_argument_that_looks_like_a_kombu_marker_survives(kind):
    value = {"__type__": kind, "__value__": 7}
    result = echo.enqueue([value], **value)
    assert echo.get_result(result.id).args == [[value]]
    assert finish(result).return_value == [[[value]], value]
    assert (echo.get_result(result.id).args, echo.get_result(result.id).kwargs) == ([[value]], value)


def test_async_task_and_api():
    result = finish(asyncio.run(project.double.aenqueue(21)))
    assert asyncio.run(project.double.aget_result(result.id)).return_value == 42
    with pytest.raises(TaskResultMismatch):
        echo.get_result(result.id)


@pytest.mark.parametrize(("how", "error"), [("raise", ValueError), ("return", TypeError), ("exit", SystemExit)])
def test_failure_is_final_keeps_earlier_commits_and_leaves_a_dead_letter(how, error):
    result = fails.get_result(finish(fails.enqueue(how=how)).id)
    assert (result.status, result.kwargs, result.attempts, notes(result)) == ("FAILED", {"how": how}, 1, ["written"])
    assert [found.exception_class for found in result.errors] == [error]
    assert "Traceback" in result.errors[0].traceback
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert state.letter(result.id).task == fails.module_path


def test_atomic_task_is_retried_and_writes_once():
    result = finish(project.succeeds_second.enqueue())
    assert (result.status, result.attempts, notes(result)) == ("SUCCESSFUL", 2, ["2"])
    assert [error.exception_class for error in result.errors] == [RetryLater]
    assert result.started_at < result.last_attempted_at


def test_running_task_reports_progress_and_can_be_cancelled():
    result = project.waits.enqueue()
    until(lambda: harness.status(result.id).progress, 60)
    result.refresh()
    assert (result.status, result.attempts, result.finished_at) == ("RUNNING", 1, None)
    assert harness.cancel(result.id) == "requested"
    assert (finish(result).status, result.errors[0].exception_class) == ("FAILED", Cancelled)


def test_cancelled_atomic_task_has_its_error_before_its_worker_notices():
    with state.block_handlers():
        result = project.blocks.enqueue()
        until(lambda: result.refresh() or result.status == "RUNNING", 60)
        assert harness.cancel(result.id) == "cancelled"
        result.refresh()
        assert (result.status, result.errors[0].exception_class, result.attempts) == ("FAILED", Cancelled, 1)


def test_task_made_from_an_undecorated_function_has_a_result():
    assert finish(project.wrapped.enqueue(3)).return_value == 1.5


def test_merged_task_has_the_result_of_its_survivor():
    with transaction.atomic():
        results = [project.reindex.enqueue("a", version) for version in (1, 2, 3)]
    assert [finish(result).return_value for result in results] == [3, 3, 3]


def test_policy_turns_retries_on():
    result = finish(project.flaky.enqueue())
    assert (result.status, result.attempts) == ("SUCCESSFUL", 2)


def test_fixed_option_is_rejected():
    with pytest.raises(InvalidTask, match="status, which is always True"):
        task(backend="invalid")(project.note)


def test_run_after_defers_a_task_and_a_replay_runs_it():
    later = echo.using(run_after=timezone.now() + timedelta(hours=1), priority=-7)
    result = echo.get_result(later.enqueue().id)
    assert (result.task, result.status, harness.status(result.id).waiting_for) == (later, "READY", "schedule")
    assert state.inbox(result.id).available_at == later.run_after.astimezone()
    assert harness.cancel(result.id) == "cancelled"
    assert (finish(result).status, result.attempts) == ("FAILED", 0)
    replay(harness.database, harness.store, "tests", state.letter(result.id).id, "ada", harness.events)
    assert finish(result).status == "SUCCESSFUL"


def test_run_after_may_be_relative_to_the_enqueue():
    result = echo.using(run_after=timedelta(hours=1)).enqueue()
    assert round((result.task.run_after - result.enqueued_at) / timedelta(minutes=1)) == 60
    assert harness.status(result.id).waiting_for == "schedule"


def test_higher_priority_is_served_first():
    with transaction.atomic():
        for priority in (-100, 0, 1, -1):
            echo.using(priority=priority, queue_name="unserved").enqueue(priority)
    with project.app.connection_for_read() as connection:
        channel = connection.default_channel
        until(lambda: channel._size("unserved") == 4)
        served = [channel.basic_get("unserved", no_ack=True).decode()[0] for _ in range(4)]
    assert served == [[1], [0], [-1], [-100]]


def test_task_of_another_backend_can_be_sent_here():
    assert finish(project.declared_elsewhere.using(backend="default").enqueue()).return_value != os.getpid()


def test_invalid_call_enqueues_nothing():
    before = state.sql("SELECT max(id) FROM core.inbox")
    with pytest.raises(TypeError):
        echo.enqueue(object())
    with pytest.raises(TypeError):
        project.double.enqueue()
    with pytest.raises(InvalidTask):
        echo.using(queue_name="unknown")
    with pytest.raises(TaskResultDoesNotExist):
        echo.get_result("\x00unknown")
    assert state.sql("SELECT max(id) FROM core.inbox") == before


@pytest.mark.skipif(django.VERSION < (6, 1), reason="@task takes further arguments from Django 6.1")
def test_task_has_its_own_job_options():
    assert finish(project.locks.enqueue(7)).return_value == "lock:account:7"


def test_decorator_may_supply_an_argument():
    assert finish(project.greet.enqueue("world")).return_value == "hello world"
    assert finish(project.greet.enqueue(name="world")).return_value == "hello world"


def test_annotation_need_not_be_importable():
    assert finish(project.annotated.enqueue(7)).return_value == 7


def test_get_result_reconnects_after_the_server_has_closed_idle_connections():
    result = finish(echo.enqueue())
    with harness.database.begin("status") as own, connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        pids = [cursor.fetchone()[0], own.scalar(text("SELECT pg_backend_pid()"))]
    for pid in pids:
        state.sql("SELECT pg_terminate_backend(:pid, 60000)", pid=pid)
    assert echo.get_result(result.id).status == "SUCCESSFUL"

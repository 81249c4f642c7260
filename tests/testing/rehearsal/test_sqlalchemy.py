"""`Worker.rehearse` on synchronous SQLAlchemy. The checks are the tests of a user's project, in `project`."""

import os
import pty
import sys

import pytest

from tests.testing.rehearsal.projects import run_checks


def test_default_job_is_rehearsed_and_summarised(tmp_path, database, redis_url):
    output = run_checks(tmp_path, database, redis_url, "check_forms.py", "-k", "default_job", is_forked=False)
    assert "shop.charge survived 12 of 12 faults. Its result should be 500." in output


@pytest.mark.parametrize(("driver", "broker"), [("psycopg2", None), ("psycopg", "harness://")], ids=["redis", "own"])
def test_each_form_is_rehearsed(tmp_path, database, redis_url, driver, broker):
    selection = ("check_forms.py", "-k", "not default_job")
    assert "7 passed" in run_checks(tmp_path, database, redis_url, *selection, driver=driver, broker=broker)


def test_tracked_task_is_rehearsed_on_rabbitmq(tmp_path, database, redis_url, rabbitmq_url):
    selection = ("check_forms.py", "check_sent.py", "-k", "tracked_with_once or are_waited_for or duplicates_of_a_sent")
    assert "3 passed" in run_checks(tmp_path, database, redis_url, *selection, broker=rabbitmq_url)


def test_spawned_pool_is_rehearsed(tmp_path, database, redis_url):
    selection = ("check_forms.py", "-k", "doubles_its_write")
    assert "1 passed" in run_checks(tmp_path, database, redis_url, *selection, is_forked=False, START_METHOD="spawn")


def test_rehearsal_that_has_tried_nothing_is_an_error(tmp_path, database, redis_url):
    assert "20 passed" in run_checks(tmp_path, database, redis_url, "check_errors.py")


@pytest.mark.process
def test_progress_is_shown_on_a_terminal():
    program = "from harness.testing.rehearsal.rehearse import show_progress; show_progress('fault 1 of 9')"
    pid, terminal = pty.fork()
    if not pid:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # as pytest captures it
        os.execve(sys.executable, [sys.executable, "-c", program], os.environ | {"TERM": "xterm"})
    try:
        assert b"fault 1 of 9" in os.read(terminal, 1000)
    finally:
        os.waitpid(pid, 0)
        os.close(terminal)

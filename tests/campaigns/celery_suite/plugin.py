"""A plugin for the pytest process that runs Celery's suite: time bounds, jobs in place of tasks, a record of each test.

Configured by the environment: SUITE_RECORD (a file, one line of JSON for each test), SUITE_SECONDS (for each test),
SUITE_JOBS ("1": every task is a job).
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg2
import pytest
from celery import Task
from celery.contrib.testing import app as testing
from celery.worker import state

from harness import Harness, JobTask, Policy, backoff
from harness.core.errors import HarnessError

SECONDS = float(os.environ["SUITE_SECONDS"])
#: Starts and ends twenty workers, of which each takes some seconds to end.
LONG = "test_fixture_teardown_releases_backend_connections"
JOBS = os.environ["SUITE_JOBS"] == "1"
DEAD = """
    SELECT task, reason, error_type, split_part(error_message, chr(10), 1) FROM core.dead_letters
    WHERE created_at >= to_timestamp(%s) ORDER BY id
"""


class EveryTask(JobTask):
    """As `task_cls=JobTask`. A task that can't be a job stays a plain one: the others are to be tried all the same."""

    abstract = True
    policy = Policy(wait=backoff(base=0.05, cap=0.1), reason="the suite waits for what a task asks to be tried again")
    retry = ()  # type: ignore[assignment]  # an error of a plain task is final at once

    @classmethod
    def _configure(cls, rebased: bool) -> None:
        try:
            super()._configure(rebased)
        except HarnessError:
            cls.is_job = False
            for name in ("Strategy", "Request", "acks_late", "throws", "max_retries"):
                setattr(cls, name, getattr(Task, name))


def pytest_configure() -> None:
    """Celery's fixtures make each app with this function."""
    if JOBS:
        make = testing.TestApp

        def make_with_harness(*args: Any, **options: Any) -> Any:
            app = make(*args, task_cls=EveryTask, **options)
            Harness(app)
            return app

        testing.TestApp = make_with_harness


class TooLong(BaseException):
    """Not an Exception: the suite's own loops would go on after one."""


@contextmanager
def _bounded(seconds: float = SECONDS) -> Iterator[None]:
    def stop(*_: object) -> None:
        raise TooLong(f"not within {seconds:g} s")

    signal.signal(signal.SIGALRM, stop)
    signal.setitimer(signal.ITIMER_REAL, seconds, 1.0)  # again, because `subtests` goes on after the first time
    try:
        yield
    except TooLong as error:
        # Else no further worker of this process would start: the one that was broken off was told to end.
        state.should_stop = state.should_terminate = None
        pytest.fail(str(error))
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Iterator[None]:
    # It starts the worker of all tests. Where it is broken off, every other test fails as well.
    with _bounded(10 * SECONDS):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    with _bounded(5 * SECONDS if item.name == LONG else SECONDS):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Iterator[None]:
    with _bounded():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
    """Record how the test ended; of one that failed also what it said, and the dead letters of its time."""
    report: Any = yield
    if report.when == "call" or report.outcome != "passed":
        error = getattr(getattr(report.longrepr, "reprcrash", None), "message", "") or str(report.longrepr or "")
        letters = _dead_since(call.start) if JOBS and report.failed else []
        with open(os.environ["SUITE_RECORD"], "a", encoding="utf-8") as record:
            said = {"test": item.nodeid, "when": report.when, "outcome": report.outcome, "error": error[:1000]}
            record.write(json.dumps(said | {"letters": letters, "seconds": round(call.duration, 1)}) + "\n")
    return report


def _dead_since(start: float) -> list[Any]:
    with psycopg2.connect(os.environ["HARNESS_DATABASE_URL"]) as connection, connection.cursor() as cursor:
        cursor.execute(DEAD, (start,))
        return cursor.fetchall()

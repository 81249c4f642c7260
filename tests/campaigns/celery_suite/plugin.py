"""A pytest plugin for Celery's suite that adds timeouts and the harness, and records each result.

It reads SUITE_RECORD (a JSON Lines output file), SUITE_SECONDS (the timeout per test), SUITE_LEVEL ("plain",
"tracked" or "jobs") and SUITE_PART ("0/6" runs the first test of every six) from the environment.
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
from celery import Celery, Task
from celery.contrib.testing import app as testing
from celery.worker import state

from harness import Harness, JobTask, Policy, backoff

SECONDS = float(os.environ["SUITE_SECONDS"])
#: This test starts twenty workers, and each takes seconds to stop.
LONG = "test_fixture_teardown_releases_backend_connections"
LEVEL = os.environ["SUITE_LEVEL"]
DEAD = """
    SELECT task, reason, error_type, split_part(error_message, chr(10), 1) FROM core.dead_letters
    WHERE created_at >= to_timestamp(%s) ORDER BY id
"""


class EveryTask(JobTask):
    """Like `task_cls=JobTask`, except that a task that cannot be a job stays plain so that the others still run."""

    abstract = True
    policy = Policy(wait=backoff(base=0.05, cap=0.1), reason="the suite waits for explicit retries")
    retry = ()  # type: ignore[assignment]  # an error of a plain task is final at once

    @classmethod
    def bind(cls, app: Celery) -> Celery:
        with app._finalize_mutex:  # as during finalization, an invalid job stays registered and stores its error
            super().bind(app)
        if cls.name in app._tasks and app._tasks[cls.name].refusal is not None:
            cls.is_job, cls._refusal = False, None
            for name in ("Strategy", "Request", "acks_late", "throws", "max_retries"):
                setattr(cls, name, getattr(Task, name))
        return app


def pytest_configure() -> None:
    """Patch the app factory that Celery's fixtures use."""
    if LEVEL != "plain":
        make = testing.TestApp

        def make_with_harness(*args: Any, **options: Any) -> Any:
            app = make(*args, task_cls=EveryTask if LEVEL == "jobs" else None, **options)
            if app.conf.broker_url == "harness://":
                app.conf.broker_transport_options = {"priority_order": "lowest_first"}
            Harness(app, track=["*"] if LEVEL == "tracked" else [])
            return app

        testing.TestApp = make_with_harness


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep this part's share of the selected tests. Slow tests are neighbours, so the parts take turns."""
    number, parts = map(int, os.environ["SUITE_PART"].split("/"))
    items[:] = items[number::parts]


class SuiteTimeout(BaseException):
    """A timeout. It is not an Exception, which the suite's retry loops would swallow."""


@contextmanager
def _bounded(seconds: float = SECONDS) -> Iterator[None]:
    def stop(*_: object) -> None:
        raise SuiteTimeout(f"not within {seconds:g} s")

    signal.signal(signal.SIGALRM, stop)
    signal.setitimer(signal.ITIMER_REAL, seconds, 1.0)  # repeats, because `subtests` continues after a failure
    try:
        yield
    except SuiteTimeout as error:
        # Clear the interrupted worker's shutdown flags, or no later worker in this process would start.
        state.should_stop = state.should_terminate = None
        pytest.fail(str(error))
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Iterator[None]:
    # Setup starts the shared worker. Interrupting it would fail every other test.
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
    """Record the test's outcome and, for a failure, its error and the dead letters created while it ran."""
    report: Any = yield
    if report.when == "call" or report.outcome != "passed":
        error = getattr(getattr(report.longrepr, "reprcrash", None), "message", "") or str(report.longrepr or "")
        letters = _dead_since(call.start) if LEVEL != "plain" and report.failed else []
        with open(os.environ["SUITE_RECORD"], "a", encoding="utf-8") as record:
            entry = {"test": item.nodeid, "when": report.when, "outcome": report.outcome, "error": error[:1000]}
            record.write(json.dumps(entry | {"letters": letters, "seconds": round(call.duration, 1)}) + "\n")
    return report


def _dead_since(start: float) -> list[Any]:
    with psycopg2.connect(os.environ["HARNESS_DATABASE_URL"]) as connection, connection.cursor() as cursor:
        cursor.execute(DEAD, (start,))
        return cursor.fetchall()

"""An ordinary Celery project whose only change is `task_cls=JobTask`.

`make` builds the app for both the test and the worker, which is configured through the environment.
"""

import json
import os
import signal
import time
from typing import Any

from celery import Celery, Task
from celery.app.task import Context
from celery.exceptions import Reject

from harness import JobTask, RetryLater


class Declined(Exception):
    """An exception with two arguments, which the result backend must preserve."""

    def __init__(self, card: str, code: int) -> None:
        super().__init__(card, code)
        self.card, self.code = card, code


def fail(how: str) -> None:
    if how == "declined":
        raise Declined("visa", 7)
    if how == "wrapped":
        try:
            fail("declined")
        except Declined as error:
            raise LookupError("no card") from error
    raise ConnectionError(how)


def make(broker: str, database: str, service: str = "tests", **settings: Any) -> Celery:
    app = Celery("classic", broker=broker, task_cls=JobTask, set_as_current=False)
    app.conf.update(task_default_queue="jobs", broker_connection_retry_on_startup=True, harness_relay_poll=0.15)
    app.conf.update(settings, harness_service=service, harness_database_url=database)
    _tasks_that_retry(app)
    _tasks_that_look(app)
    _errbacks(app)
    return app


def _tasks_that_retry(app: Celery) -> None:
    @app.task(name="pay", bind=True, shared=False, max_retries=2, permanent=Declined)
    def pay(self: Task, how: str) -> None:
        try:
            fail(how)
        except Exception as error:
            raise self.retry(exc=error, countdown=0.1)  # noqa: B904

    @app.task(name="pay_twice", bind=True, shared=False)
    def pay_twice(self: Task, how: str) -> None:
        """Passes `max_retries` to `retry()`, with an exception that was never raised."""
        raise self.retry(exc=ConnectionError(how), countdown=0, max_retries=1)

    @app.task(name="poll", bind=True, shared=False, max_retries=1, default_retry_delay=0)
    def poll(self: Task, how: str) -> None:
        """Retries without an exception."""
        self.retry(expires=None, queue=None)

    retried = {"autoretry_for": (Exception,), "retry_kwargs": {"max_retries": 1, "countdown": 0.1}}

    @app.task(name="auto", shared=False, permanent=Declined, **retried)
    def auto(how: str) -> None:
        fail(how)

    @app.task(name="auto_but", shared=False, dont_autoretry_for=(Declined,), **retried)
    def auto_but(how: str) -> None:
        fail(how)

    @app.task(name="later", bind=True, shared=False, max_retries=0)
    def later(self: Task, how: str) -> None:
        """Passes the harness's `RetryLater` to Celery's `retry()`."""
        self.retry(exc=RetryLater(0.1, how))


def _tasks_that_look(app: Celery) -> None:
    @app.task(name="hands_back", bind=True, shared=False)
    def hands_back(self: Task, how: str) -> list[Any]:
        info = self.request.delivery_info
        if not info["redelivered"]:
            if how == "dies":
                os.kill(os.getpid(), signal.SIGKILL)
            raise Reject(requeue=True)
        return [self.request.retries]

    @app.task(name="due", bind=True, shared=False, track_started=True)
    def due(self: Task) -> list[Any]:
        return [self.request.eta, self.request.expires]

    @app.task(name="sleeps", shared=False)
    def sleeps(seconds: float) -> None:
        time.sleep(seconds)

    @app.task(name="untyped", shared=False, typing=False)
    def untyped(x: int, y: int) -> int:
        return x + y


def _errbacks(app: Celery) -> None:
    """Register errbacks that append their arguments to a Redis list."""

    @app.task(name="documented", shared=False)
    def documented(request, exc, traceback, label="", **more):  # type: ignore[no-untyped-def]
        """The signature from Celery's documentation."""
        reported = [request.id, request.task, list(request.args or ()), repr(exc), "classic.py" in traceback, label]
        app.backend.client.rpush(more.get("key") or request.id, json.dumps(reported))

    @app.task(name="typed", shared=False)
    def typed(request: Context, exc: Exception, traceback: str) -> None:
        documented(request, exc, traceback, "typed")

    @app.task(name="by_id", shared=False)
    def by_id(failed_id: str, label: str = "") -> None:
        app.backend.client.rpush(failed_id, json.dumps([failed_id, label]))

    @app.task(name="neither", shared=False)
    def neither(request, exc):  # type: ignore[no-untyped-def]
        """An invalid signature: Celery passes three arguments."""

    @app.task(name="adds", shared=False)
    def adds(parts: list[int]) -> int:
        return sum(parts)

    @app.task(name="plainly_fails", shared=False, base=Task, ignore_result=True)
    def plainly_fails(how: str) -> None:
        fail(how)


if "TEST_SERVICE" in os.environ:
    app = make(
        os.environ["BROKER_URL"],
        os.environ["HARNESS_DATABASE_URL"],
        os.environ["TEST_SERVICE"],
        **json.loads(os.environ["TEST_SETTINGS"]),
    )

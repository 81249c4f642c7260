"""The task class with which Celery's suite runs as jobs."""

from importlib import import_module

import pytest
from celery import Celery, Task


@pytest.mark.parametrize("is_finalized", [False, True])
def test_task_that_cannot_be_a_job_stays_plain(monkeypatch, is_finalized):
    monkeypatch.setenv("SUITE_SECONDS", "1")
    monkeypatch.setenv("SUITE_LEVEL", "jobs")
    plugin = import_module("tests.campaigns.celery_suite.plugin")
    with Celery(task_cls=plugin.EveryTask, set_as_current=False) as app:
        if is_finalized:
            app.finalize()

        @app.task(name="valid", shared=False)
        def valid(): ...

        @app.task(name="invalid", shared=False, soft_time_limit=2, time_limit=1)
        def invalid(): ...

        assert app.tasks["valid"].is_job
        plain = app.tasks["invalid"]
        assert (plain.is_job, plain.refusal, plain.Strategy) == (False, None, Task.Strategy)

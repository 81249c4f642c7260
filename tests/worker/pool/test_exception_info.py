"""A failure's traceback is formatted for any hook, receiver or log filter, even if that is its only reader."""

import logging

import pytest
from celery import Celery, Task, signals

from harness import Harness, Permanent
from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage
from harness.runtime import Runtime
from harness.worker.pool import child, hooks
from harness.worker.reporting import monitoring
from tests.rigs.raw_messages import body

TRACER_LOG = logging.getLogger("celery.app.trace")


@pytest.fixture
def fail(servers, monkeypatch, caplog):
    """Return a function that delivers a job which raises the given error."""
    app = Celery("einfo", broker="memory://", set_as_current=False)
    harness = Harness(app, database_url=servers.databases().make())
    monkeypatch.setattr(child, "get_current_app", lambda: app)
    monkeypatch.setattr(TRACER_LOG, "filters", [])
    caplog.set_level(logging.INFO, TRACER_LOG.name)
    monkeypatch.setattr(signals.task_failure, "receivers", [])
    monkeypatch.setattr(signals.task_retry, "receivers", [])

    def deliver(error):
        @harness.job(name="books", shared=False)
        def books() -> None:
            raise error("closed")

        app.finalize()
        monitoring.redact_job_logs()
        headers = {"task": "books", "id": "j", "lang": "py"}
        message = BrokerMessage(Message(body(), "application/json", "utf-8", headers, {}, "q"), False)
        child.trace_job("books", "j", dict(headers, delivery_info={}), message, None)

    yield deliver
    Runtime.of(app).database.dispose()


@pytest.mark.parametrize(("error", "hook"), [(Permanent, "on_failure"), (ValueError, "on_retry")])
def test_hook_patched_into_celery_gets_the_traceback(fail, monkeypatch, error, hook):
    seen = []
    monkeypatch.setattr(Task, hook, lambda *args: seen.append(args[-1].traceback))
    fail(error)
    assert ["in books" in text for text in seen] == [True]


@pytest.mark.parametrize(("error", "signal"), [(Permanent, signals.task_failure), (ValueError, signals.task_retry)])
def test_receiver_gets_the_traceback(fail, error, signal):
    seen = []
    signal.connect(lambda einfo, **_: seen.append(einfo.traceback), weak=False)
    fail(error)
    assert ["in books" in text for text in seen] == [True]


def test_earlier_log_filter_gets_the_traceback(fail):
    seen = []
    TRACER_LOG.addFilter(lambda record: seen.append(record.args["traceback"]))
    fail(Permanent)
    assert ["in books" in text for text in seen] == [True]


def test_unobserved_failure_is_logged_without_building_exception_info(fail, monkeypatch, caplog):
    built = []
    monkeypatch.setattr(hooks, "ExceptionInfo", lambda *args: built.append(args))
    fail(Permanent)
    assert not built
    assert "Task books[j] raised expected: " in caplog.text

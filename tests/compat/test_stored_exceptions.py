"""An exception or value that a release has stored in a result backend or a message loads as today's class."""

import json
import pickle
import sys

import pytest
from celery import Celery

from harness import Attached, Cancellation, JobState, JobStatus, Policy, Progress, Unreadable
from harness.arguments.hints import read_signature
from harness.canvas.callbacks import DeadLettered
from harness.canvas.errbacks import FAILED, build_errback_headers, failing, with_failure
from harness.core.stored_names import STORED
from harness.monitoring import JobDead
from harness.testing import Failure, Reason


def load(module, name):
    """Unpickle `module.name("why")`, as any release would have pickled it."""
    return pickle.loads(f"c{module}\n{name}\n(Vwhy\ntR.".encode())


@pytest.fixture
def errback():
    with Celery(broker="memory://", backend="cache+memory://", set_as_current=False) as app:

        @app.task(shared=False)
        def report(request, exc, traceback): ...

        yield report


@pytest.mark.parametrize(("module", "name"), [(module, name) for module, names in STORED.items() for name in names])
def test_stored_path_leads_to_an_exception(module, name):
    assert issubclass(pickle.loads(f"c{module}\n{name}\n.".encode()), Exception)


@pytest.mark.parametrize(
    ("module", "kind"),
    [
        ("attached", Attached),
        ("failure", Failure),
        ("failure", Reason),
        ("outcome", JobDead),
        ("policy", Policy),
        ("state", JobState),
        ("status", Cancellation),
        ("status", JobStatus),
        ("status", Progress),
    ],
)
def test_class_of_a_value_that_0_12_has_pickled_loads(module, kind):
    assert pickle.loads(f"charness.core.{module}\n{kind.__name__}\n.".encode()) is kind


def test_dead_lettered_of_the_first_release_loads():
    error = load("harness.worker.after", "DeadLettered")
    assert (type(error), str(error)) == (DeadLettered, "why")


def test_errback_gets_unreadable_itself(errback):
    with failing(None, Unreadable("why")):
        headers = build_errback_headers(read_signature(errback.run), ["failed"], {}, "failed")
    assert type(with_failure(errback, ["failed"], headers)[1]) is Unreadable


def test_errback_that_0_12_has_sent_gets_unreadable_itself(errback, monkeypatch):
    monkeypatch.delitem(sys.modules, "harness.sources.readers", raising=False)
    error = {"exc_type": "Unreadable", "exc_module": "harness.sources.readers", "exc_message": ["why"]}
    assert type(with_failure(errback, ["failed"], {FAILED: json.dumps([{}, error, ""])})[1]) is Unreadable

"""Gates and dead letters in applications that use Flask, Django or Sentry."""

from contextlib import nullcontext
from functools import partial, wraps

import pytest
import sentry_sdk
from celery import Celery
from sentry_sdk.transport import Transport
from sqlalchemy.orm import Session

from harness import Harness, UsageError
from harness.testing import Jobs
from tests.project.docs.pages import DOCS, blocks
from tests.rigs.forked import celery
from tests.rigs.workers import ROOT, ForkedWorker, on_one_broker, until

APP = "tests.ops.letters.framework_app"


@on_one_broker
def test_gate_has_flasks_application_context(monkeypatch, start_worker, sender, state):
    monkeypatch.setattr(ForkedWorker, "app", APP)
    worker = start_worker(concurrency=1)
    sender.send_task("gated", task_id="a")
    until(lambda: state.letter("a"))
    sender.send_task("harness.replay")
    worker.wait_for_log("'not_yet': 1")
    assert not state.sql(
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state ~ 'in trans' AND query ~ 'ledger'"
    )
    state.sql("INSERT INTO ledger DEFAULT VALUES")
    sender.send_task("harness.replay")
    until(lambda: state.fence("a") == "done")


@on_one_broker
def test_gate_that_lacks_the_context_of_a_base_class_is_told_the_fix(monkeypatch, start_worker, sender, state):
    monkeypatch.setattr(ForkedWorker, "app", APP)
    worker = start_worker(concurrency=1, environment={"CONTEXT_FROM": "base class"})
    sender.send_task("gated", task_id="a")
    until(lambda: state.letter("a"))
    sender.send_task("harness.replay")
    worker.wait_for_log("pass sessions=db to Harness")
    assert state.fence("a") == "dead"


@on_one_broker
def test_gate_runs_inside_the_context_of_another_flask_app(monkeypatch, start_worker, sender, state):
    monkeypatch.setattr(ForkedWorker, "app", APP)
    worker = start_worker(concurrency=1)
    sender.send_task("always_open", task_id="a")
    until(lambda: state.letter("a"))
    sender.send_task("sweep_in_backoffice")
    worker.wait_for_log("'failed':")
    assert "'replayed': 1" in worker.text()


def without_session(gate):
    return wraps(gate)(lambda session, arguments: gate(arguments))


@pytest.mark.parametrize(
    ("gate", "is_rejected"),
    [
        (lambda arguments: True, True),
        (lambda session, arguments, *, limit: True, True),
        (partial(lambda session, arguments, limit: True, limit=1), False),
        (lambda *anything: True, False),
        (without_session(lambda arguments: True), False),
    ],
)
def test_gate_with_a_wrong_signature_is_rejected(gate, is_rejected):
    expectation = pytest.raises(UsageError, match="cannot be called with") if is_rejected else nullcontext()
    with Celery("shop", broker="memory://", set_as_current=False) as app, expectation:

        @Harness(app, database_url="postgresql://127.0.0.1:1/unused").job(shared=False, can_replay=gate)
        def pay() -> None: ...


@on_one_broker
def test_foreign_key_error_names_the_option_that_lets_django_catch_it(monkeypatch, start_worker, sender, state):
    state.sql("CREATE TABLE children (parent int CHECK (parent > 0) REFERENCES ledger DEFERRABLE INITIALLY DEFERRED)")
    monkeypatch.setattr(ForkedWorker, "app", APP)
    worker = start_worker(concurrency=1, environment={"TEST_ADAPTER": "django"})
    sender.send_task("atomic", [7], task_id="deferred")
    sender.send_task("atomic", [-7], task_id="immediate")
    sender.send_task("own_commits", [7], task_id="caught")
    until(lambda: state.fence("caught") == "done")
    letter = state.letter("deferred")
    assert (letter.reason, letter.error_type) == ("exhausted", "django.db.utils.IntegrityError")
    assert letter.error_message.count("atomic=False") == 1
    assert "atomic=False" not in state.letter("immediate").error_message
    shown = celery(["-A", APP, "harness", "dead-letters", "show", str(letter.id)], worker.environment, ROOT).stdout
    assert "atomic=False" in shown.partition("what to do")[2]


class CardDeclined(Exception):
    __module__ = "shop"


def test_documented_before_send_filters_by_task_and_error(database):
    [example] = [block for block in blocks(DOCS / "howto" / "alerts.md") if "def before_send" in block.text]
    exec(example.text, documented := {})
    sent = []

    class Recorder(Transport):
        def capture_envelope(self, envelope):
            sent.extend(event["tags"]["job_id"] for event in [envelope.get_event()] if event)

    errors = {"declined": CardDeclined, "timeout": TimeoutError}

    def fail(error: str) -> None:
        raise errors[error]

    app = Celery("shop", broker="memory://", set_as_current=False)
    harness = Harness(app, database_url=database)
    tasks = [
        harness.job(name=name, shared=False, retry=(), throws=(*errors.values(),))(fail)
        for name in ("shop.charge", "shop.ping")
    ]
    client = sentry_sdk.Client(
        "http://key@127.0.0.1:1/1",
        transport=Recorder,
        default_integrations=False,
        ignore_errors=[*errors.values()],
        before_send=documented["before_send"],
    )
    with (
        app,
        client,
        sentry_sdk.isolation_scope() as scope,
        Session(harness.database.engine) as session,
        Jobs(app, session) as jobs,
    ):
        scope.set_client(client)
        for task in tasks:
            for error in errors:
                task.apply_async([error], task_id=f"{task.name} {error}")
        jobs.drain()
    harness.close()
    assert sorted(sent) == ["shop.charge timeout", "shop.ping declined"]

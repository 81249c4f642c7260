"""With `task_cls=JobTask`, existing tasks behave as Celery documents."""

import json
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chord
from celery.exceptions import MaxRetriesExceededError, TaskRevokedError

from harness import RetryLater
from tests.jobs.classic import Declined, make
from tests.rigs.workers import ForkedWorker, State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")


class ClassicWorker(ForkedWorker):
    app = "tests.jobs.classic"


@pytest.fixture
def worker(broker_url: str, redis_url: str, database: str, tmp_path: Path) -> Iterator[Worker]:
    worker = ClassicWorker(broker_url, database, tmp_path / "worker.log", result_backend=redis_url).start()
    yield worker
    worker.end()


@pytest.fixture
def project(worker: Worker, broker_url: str, redis_url: str, database: str) -> Iterator[Celery]:
    """The project's app, configured as a producer."""
    import_module("harness.canvas.callbacks")  # see `test_sender_gets_the_class_of_a_stored_error`
    app = make(broker_url, database, result_backend=redis_url)
    yield app
    app.backend.remove_pending_result = lambda result: None  # results may be garbage-collected after the server stops
    app.close()


#: The task, its argument, the dead letter's reason, the number of attempts and the caller's exception.
GIVEN_UP: list[tuple[str, str, str, int, type[Exception]]] = [
    ("pay", "declined", "permanent", 1, Declined),
    ("pay", "wrapped", "permanent", 1, LookupError),
    ("pay", "busy", "exhausted", 3, ConnectionError),
    ("pay_twice", "busy", "exhausted", 2, ConnectionError),
    ("poll", "", "exhausted", 2, MaxRetriesExceededError),
    ("auto", "declined", "permanent", 1, Declined),
    ("auto", "busy", "exhausted", 2, ConnectionError),
    ("auto_but", "declined", "permanent", 1, Declined),
    ("later", "soon", "exhausted", 1, RetryLater),
]


def test_exception_passed_to_retry_becomes_job_error(project: Celery, worker: Worker, state: State) -> None:
    sent: list[Any] = [project.tasks[task].delay(how) for task, how, *_ in GIVEN_UP]
    for result, (task, how, reason, attempts, kind) in zip(sent, GIVEN_UP, strict=True):
        with pytest.raises(kind) as raised:
            result.get(timeout=30)
        letter = state.letter(result.id)
        assert (letter.reason, letter.attempts) == (reason, attempts), (task, how)
        if kind is Declined:
            assert (raised.value.card, raised.value.code) == ("visa", 7)  # type: ignore[attr-defined]
        if kind is not MaxRetriesExceededError:
            assert letter.error_type.endswith(kind.__name__), (task, how)
            assert str(raised.value) == letter.error_message
        assert "tests/jobs/classic.py" in letter.traceback
    first = sent[0]
    project.tasks["pay"].apply_async(("declined",), task_id=first.id)
    until(lambda: worker.has_logged(f" stale job_id={first.id}"), 20, "the job is redelivered")
    project.backend.remove_pending_result(first)
    with pytest.raises(Declined):
        project.AsyncResult(first.id).get(timeout=30)


def test_task_states_and_request_match_celery(project: Celery, worker: Worker, state: State) -> None:
    tasks = project.tasks
    eta = datetime.now(UTC) + timedelta(seconds=300)
    early = tasks["due"].apply_async(eta=eta, expires=600)
    rejected, killed = tasks["hands_back"].delay("rejects"), tasks["hands_back"].delay("dies")
    revoked = tasks["due"].apply_async(countdown=300)
    until(lambda: state.inbox(early.id) and state.inbox(revoked.id), 20, "both wait in the inbox")
    assert (early.state, revoked.state) == ("PENDING", "PENDING")
    assert project.control.revoke(revoked.id, reply=True, timeout=30, limit=1)
    state.sql("UPDATE core.inbox SET available_at = now() WHERE job_id = ANY(:ids)", ids=[early.id, revoked.id])
    late = tasks["due"].apply_async(expires=datetime.now(UTC) - timedelta(seconds=5))
    with pytest.raises(TypeError, match="missing a required argument: 'seconds'"):
        tasks["sleeps"].delay()
    wrong = tasks["untyped"].delay(1)
    assert rejected.get(timeout=20) == [1]
    assert early.get(timeout=20)[0] == eta.isoformat()
    assert early.result[1] is not None
    for result in (revoked, late):
        with pytest.raises(TaskRevokedError):
            result.get(timeout=20)
        assert (result.state, result.failed()) == ("REVOKED", False)
        assert until(lambda result=result: state.letter(result.id)).reason in ("revoked", "expired")
    with pytest.raises(TypeError):
        wrong.get(timeout=20)
    until(lambda: state.inbox(killed.id), 20, "the killed one waits")
    state.sql("UPDATE core.inbox SET available_at = now()")
    assert killed.get(timeout=20) == [1]


def test_errback_jobs_run_once_with_each_supported_signature(project: Celery, state: State) -> None:
    """Covers the errbacks of a job, a plain task and a chord."""
    tasks, redis_client = project.tasks, project.backend.client
    forms = [tasks["documented"].s(), tasks["typed"].s(), tasks["by_id"].s()]
    forms += [tasks["documented"].s("stored"), tasks["by_id"].s(label="named")]
    declined = "Declined('visa', 7)"

    def heard(key: str, most: int) -> list[Any]:
        until(lambda: redis_client.llen(key) >= most, 30, f"all errbacks of {key}")
        return sorted((json.loads(one) for one in redis_client.lrange(key, 0, -1)), key=str)

    for task in ("pay", "plainly_fails"):
        failed = tasks[task].apply_async(("declined",), link_error=forms).id
        assert heard(failed, 5) == sorted(
            [
                *([failed, task, ["declined"], declined, True, label] for label in ("", "typed", "stored")),
                [failed, ""],
                [failed, "named"],
            ],
            key=str,
        ), task
    body = tasks["adds"].s().on_error(tasks["documented"].s(key="chord"))
    chord([tasks["untyped"].s(1, 2), tasks["pay"].s("declined")], body).apply_async()
    [[_, _, _, error, _, _]] = heard("chord", 1)
    assert "Declined" in error
    assert {letter.task for letter in state.letters()} == {"pay"}
    tasks["pay"].apply_async(("declined",), link_error=tasks["neither"].s())
    until(lambda: [one for one in state.letters() if one.task == "neither"], 20, "the errback that does not fit")
    [letter] = [one for one in state.letters() if one.task == "neither"]
    assert letter.reason == "invalid_payload"
    assert b"Declined" in bytes(letter.headers), "a replay gets the original failure"
    assert "declined" not in json.dumps(letter.payload), "the errback cannot mask the failed job's arguments"
    immutable = tasks["by_id"].si("fixed", "immutable")
    tasks["pay"].apply_async(("declined",), link_error=immutable)
    assert heard("fixed", 1) == [["fixed", "immutable"]]


SENDER = """
from celery import Celery
from harness import Harness

app = Celery("shop", broker="memory://", backend="cache+memory://")

@Harness(app, database_url="postgresql:///shop").job
def pay(): ...

pay.delay()
stored = {"exc_module": "harness.canvas.callbacks", "exc_type": "WrongArguments", "exc_message": ["invalid_payload"]}
print(isinstance(app.backend.exception_to_python(stored), TypeError))
"""


@pytest.mark.process
@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="Celery finds only imported classes, and a sender does not load ours."
)
def test_sender_gets_the_class_of_a_stored_error() -> None:
    assert subprocess.check_output([sys.executable, "-c", SENDER], text=True).split() == ["True"]

"""Hooks and signals report a job's final failure exactly once, whatever caused it."""

from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery

from harness import Harness
from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage
from harness.worker.pool import child
from tests.rigs.apps.recorded_hooks import read_hook_calls
from tests.rigs.raw_messages import Raw, RawBroker, body
from tests.rigs.workers import State, Worker, on_one_broker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")

EXPIRED = (datetime.now(UTC) - timedelta(hours=1)).isoformat()
#: For each cause: the task, its arguments, the dead letter's reason, and the reported error type and text.
DEATHS: dict[str, tuple[str, dict[str, Any], str, str, str]] = {
    "an error that is final": ("permanent", {}, "permanent", "Permanent", "this can never work"),
    "the last attempt": ("fails", {}, "exhausted", "ValueError", "try 5 failed"),
    "wrong arguments": ("credit", {"points": "many"}, "invalid_payload", "DeadLettered", "invalid_payload: "),
    "sys.exit": ("raises", {"what": "system_exit"}, "exhausted", "DeadLettered", "exhausted: SystemExit"),
    "the soft limit": ("soft", {}, "timed_out", "SoftTimeLimitExceeded", ""),
    "the hard limit": ("hangs", {}, "timed_out", "TimeLimitExceeded", "timed_out: TimeLimitExceeded: the hard time"),
    "the limit of a call": (
        "charges",
        {},
        "outcome_unknown",
        "TimeLimitExceeded",
        "outcome_unknown: TimeLimitExceeded",
    ),
    "a killed process": ("crashes", {}, "crashed", "WorkerLostError", "crashed: WorkerLostError: "),
    "too many deliveries": ("kills_connection", {}, "crashed", "WorkerLostError", "crashed: WorkerLost: delivered 2 "),
}


def names(told_to: Path, job_id: str) -> Counter[str]:
    return Counter(line["what"] for line in read_hook_calls(told_to, job_id))


@pytest.mark.usefixtures("odd_jobs")
@on_one_broker
def test_final_failure_is_reported_once(
    start_worker: Callable[..., Worker], sender: Celery, state: State, broker_url: str, told_to: Path
) -> None:
    worker = start_worker(harness_max_deliveries=2, concurrency=3)
    raw_broker = RawBroker(broker_url)
    jobs = {f"{name}-{uuid4().hex}": death for name, death in DEATHS.items()}
    # A hook that exits its process changes neither the outcome nor the number of reports.
    jobs |= {
        f"{how}-{uuid4().hex}": DEATHS[name] for how in ("exits", "dies") for name in ("the hard limit", "sys.exit")
    }
    for job_id, (task, kwargs, *_) in jobs.items():
        sender.send_task(task, kwargs=kwargs, task_id=job_id)
    raw_broker.send(Raw(b"[]", {"task": "credit", "id": "unreadable"}))
    raw_broker.send(Raw(body(), {"task": "credit", "id": "expired", "expires": EXPIRED}))
    jobs["unreadable"] = ("credit", {}, "undecodable", "DeadLettered", "undecodable: ")
    jobs["expired"] = ("credit", {}, "expired", "TaskRevokedError", "expired at ")
    assert sender.control.revoke("revoked", reply=True, timeout=60, limit=1)
    sender.send_task("credit", task_id="revoked")
    jobs["revoked"] = ("credit", {}, "revoked", "TaskRevokedError", "revoked by its id")

    sender.send_task("credit", kwargs={"points": 1}, task_id="conflict")
    until(lambda: state.fence("conflict") == "done", 30, "the first content")
    sender.send_task("credit", kwargs={"points": 2}, task_id="conflict")
    for job_id in jobs:
        until(lambda job_id=job_id: state.fence(job_id) == "dead", 60, f"{job_id} is dead")
    until(lambda: len(state.letters()) == len(jobs) + 1, 30, "all dead letters")
    (other,) = {letter.job_id for letter in state.letters()} - jobs.keys()
    jobs[other] = ("credit", {"points": 2}, "conflict", "DeadLettered", "conflict: ")
    for job_id in jobs:
        if job_id.startswith("dies-"):
            until(
                lambda job_id=job_id: worker.has_logged(f"stale job_id={job_id}"),
                20,
                "another process rechecks the job",
            )
    raw_broker.empty()

    for job_id, (_, kwargs, reason, kind, text) in jobs.items():
        assert state.letter(job_id).reason == reason
        expected = {"on_failure": 1, "task_failure": 1, "after_return": 1}
        if job_id.startswith("dies-"):
            expected = {"on_failure": 1}
        if reason in ("expired", "revoked"):
            expected["task_revoked"] = 1
        until(
            lambda job_id=job_id, names_=expected: names(told_to, job_id) >= Counter(names_),
            30,
            f"{job_id} is reported",
        )
        got = names(told_to, job_id)
        got.pop("on_retry", None), got.pop("task_retry", None)
        assert got == expected, job_id
        for line in read_hook_calls(told_to, job_id):
            if line["what"] in ("on_failure", "task_failure"):
                assert kind in line["types"], (job_id, line)
                assert line["text"].startswith(text), (job_id, line)
            if line["what"] == "on_failure":
                assert (line["own"], line["kwargs"]) == (job_id, kwargs)
            if line["what"] == "after_return":
                assert line["state"] == "FAILURE"
    assert worker.alive
    worker.stop()
    assert raw_broker.left() == 0
    raw_broker.close()


@on_one_broker
@pytest.mark.usefixtures("odd_jobs")
def test_job_that_drops_expired_messages_is_only_revoked(
    told_to: Path, start_worker: Callable[..., Worker], sender: Celery, broker_url: str, state: State
) -> None:
    worker, raw_broker = start_worker(), RawBroker(broker_url)
    for _ in range(2):
        raw_broker.send(Raw(body(), {"task": "sweep", "id": "late", "expires": EXPIRED}))
    # This one expires while it waits in the inbox.
    soon = (datetime.now(UTC) + timedelta(seconds=1)).isoformat()
    raw_broker.send(Raw(body(), {"task": "sweep", "id": "scheduled", "eta": soon, "expires": EXPIRED}))
    sender.send_task("sweep", task_id="in-time", expires=600)
    for job_id in ("late", "scheduled", "in-time"):
        until(lambda job_id=job_id: state.settled(job_id), 60, job_id)
    raw_broker.empty()
    worker.stop()
    raw_broker.close()
    assert state.letters() == []
    assert [state.effects(job_id) for job_id in ("late", "scheduled", "in-time")] == [0, 0, 1]
    assert names(told_to, "late") == names(told_to, "scheduled") == {"task_revoked": 1}
    worker.wait_for_log("expired job_id=late")


@on_one_broker
def test_failed_attempt_reports_retry_but_wait_does_not(
    start_worker: Callable[..., Worker], sender: Celery, state: State, told_to: Path
) -> None:
    start_worker(result_backend="tests.rigs.apps.observed:Failing", task_track_started=True)
    success = {"on_success": 1, "task_success": 1, "after_return": 1}
    jobs: dict[str, tuple[str, dict[str, Any], dict[str, int]]] = {
        "fails": ("fails_until", {"good": 3}, {"on_retry": 2, "task_retry": 2, **success}),
        "killed": ("kills_child", {"times": 1}, {"on_retry": 1, "task_retry": 1, **success}),
        "later": ("later", {}, {"on_retry": 1, "task_retry": 1, **success}),
        "eta": ("credit", {}, success),
        # An observer's error is not a job failure.
        "before_start-fails": ("credit", {}, {}),
        "store_result-fails": ("credit", {}, {}),
        "mark_as_done-fails": ("credit", {}, {}),
        "mark_as_retry-fails": ("fails_until", {"good": 2}, {"on_retry": 1, "task_retry": 1, **success}),
    }
    for job_id, (task, kwargs, _) in jobs.items():
        more: dict[str, Any] = {"countdown": 1} if job_id == "eta" else {}
        sender.send_task(task, kwargs=kwargs, task_id=job_id, **more)
    for job_id, (*_, expected) in jobs.items():
        until(lambda job_id=job_id: state.settled(job_id), 30, f"{job_id} is done")
        assert state.fence(job_id) == "done", job_id
        until(lambda job_id=job_id, all_=expected: names(told_to, job_id) >= Counter(all_), 30, f"{job_id} is reported")
    assert {job_id: names(told_to, job_id) for job_id in jobs} == {
        job_id: expected for job_id, (*_, expected) in jobs.items()
    }
    killed = next(line for line in read_hook_calls(told_to, "killed") if line["what"] == "on_retry")
    assert (killed["kwargs"], killed["own"]) == ({"times": 1}, "killed")
    assert "WorkerLostError" in killed["types"]


def test_database_outage_is_not_reported_as_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """The message is held and redelivered. Plain Celery would call `on_failure` each time."""
    app = Celery("outage", broker="memory://", set_as_current=False)
    harness = Harness(app, database_url="postgresql://nobody@127.0.0.1:1/x", outage_hold=0.01)
    calls: list[str] = []

    @harness.job(name="books", shared=False)
    def books() -> None: ...

    app.finalize()
    for name in ("on_failure", "on_retry", "after_return"):
        monkeypatch.setattr(type(app.tasks["books"]), name, lambda *args, name=name: calls.append(name))
    monkeypatch.setattr(child, "get_current_app", lambda: app)
    headers = {"task": "books", "id": "j", "lang": "py"}
    message = Message(body(), "application/json", "utf-8", headers, {}, "q")
    reply = child.trace_job("books", "j", dict(headers, delivery_info={}), BrokerMessage(message, False), None)[1]
    assert (reply.outcome, calls) == ("unrecorded", [])

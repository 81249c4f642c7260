"""An unsendable callback becomes a dead letter, does not block the others, and can be replayed if it has a message."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, chain, chord, group
from celery.app.task import Context
from kombu import Connection, Exchange, Queue

from harness import Harness
from harness.arguments.message import Message
from harness.brokers.messages import BrokerMessage, build_delivery
from harness.canvas import callbacks as callbacks
from harness.canvas.step import assign_ids
from harness.core.errors import NoMessage
from harness.maintenance.replay import replay as replay_letter
from harness.outcomes.outcome import Completed
from harness.testing import failpoints
from tests.canvas.helpers import CanvasClient, new
from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")

#: An invalid `expires`, which keeps Celery from building the message.
INVALID_EXPIRES = "whenever"
EXCHANGE = "nobody-listens"


@pytest.fixture
def producer(broker_url: str, redis_url: str, state: State, tmp_path: Path) -> Iterator[CanvasClient]:
    made = CanvasClient(broker_url, redis_url, state, tmp_path)
    yield made
    made.close()


@pytest.fixture
def worker(start_worker: Callable[..., Worker], redis_url: str, producer: CanvasClient) -> Worker:
    return start_worker(result_backend=redis_url, concurrency=3, environment={"CANVAS": "1"})


@pytest.fixture
def operator(database: str) -> Iterator[Harness]:
    app = Celery("operator", broker="memory://", set_as_current=False)
    made = Harness(app, service="tests", database_url=database)
    yield made
    made.close()


def letters(producer: CanvasClient, parent: str, count: int) -> list[Any]:
    """Wait for exactly `count` dead letters of the callbacks of job `parent`, and return them."""

    def found() -> list[Any]:
        query = "SELECT * FROM core.dead_letters WHERE failures->0->'parent'->>'job_id' = :parent ORDER BY id"
        return producer.state.sql(query, parent=parent)

    until(lambda: len(found()) >= count, 60, f"{count} dead letters for the callbacks of {parent}")
    assert len(found()) == count
    return found()


def replay(operator: Harness, letter: Any) -> None:
    replay_letter(operator.database, operator.store, "tests", letter.id, "operator", operator.events)


@pytest.mark.slow
def test_each_kind_of_unsendable_callback_is_dead_lettered(
    producer: CanvasClient, worker: Worker, operator: Harness
) -> None:
    check_link(producer, operator)
    check_chain_resumes(producer, operator)
    check_unserializable_result(producer, operator)
    check_unique_job_with_a_successor(producer)
    check_group_member(producer)
    check_chord_body(producer, operator)
    check_unserializable_chord_member(producer)
    check_errback(producer)
    check_plain_task(producer, operator)
    check_conflicting_id(producer)
    check_outside_prefix(producer, operator)
    until(lambda: not producer.state.sql("SELECT 1 FROM core.inbox"), 60, "nothing is sent for ever")


def check_link(producer: CanvasClient, operator: Harness) -> None:
    s, lead = producer.s, new()
    bad = s("step", 5).set(expires=INVALID_EXPIRES)
    one = s("step", task_id=lead).set(link=[s("step", add=1), bad, s("plain_step")])
    headers = {"harness_correlation_id": lead}
    for _ in range(2):
        one.clone().apply_async(headers=headers)
    [letter] = letters(producer, lead, 1)
    until(lambda: {("step", 1), ("plain_step", 1)} <= set(producer.of(lead)), 60, "its neighbours")
    assert producer.state.fence(lead) == "done"
    assert (letter.reason, letter.task, letter.consumer, letter.queue) == ("broker", "step", "tests/step", "jobs")
    assert (letter.correlation_id, letter.payload["args"], letter.payload["step"]) == (lead, [1, 5], "link 1")
    assert letter.payload["parent"] == {"job_id": lead, "task": "step", "consumer": "tests/step"}
    assert (letter.error_type, letter.status) == ("ValueError", "pending_review")
    until(lambda: letters(producer, lead, 1)[0].alerted_at, 30, "the dead letter is reported")
    audit = producer.state.sql("SELECT * FROM core.audit_log WHERE letter_id = :id", id=letter.id)
    assert [(row.action, row.details["comes_after"]) for row in audit] == [("dead_lettered", lead)]
    replay(operator, letter)
    until(lambda: producer.state.fence(letter.job_id) == "done", 60, "the replayed step")
    assert [run["got"] for run in producer.runs("step", letter.job_id)] == [1]
    # Resending the job runs none of its job callbacks again.
    before = len(producer.runs("step"))
    one.clone().apply_async(headers=headers)
    other = s("step", task_id=new()).apply_async()
    assert other.get(timeout=60) == 1
    until(lambda: len(producer.runs("plain_step")) >= 2, 60, "the plain link of the duplicate")
    assert len(producer.runs("step")) == before + 1
    assert letters(producer, lead, 1)[0].resolved_at


def check_unique_job_with_a_successor(producer: CanvasClient) -> None:
    s, lead = producer.s, new()
    line = chain(s("step", task_id=lead), s("unique_step"), s("step")).apply_async()
    [letter] = letters(producer, lead, 1)
    assert "cannot have callbacks" in letter.error_message
    until(lambda: producer.app.AsyncResult(line.id).state == "FAILURE", 30, "the chain's result is a failure")


def check_chain_resumes(producer: CanvasClient, operator: Harness) -> None:
    s, lead = producer.s, new()
    line = chain(s("step", task_id=lead), s("step").set(expires=INVALID_EXPIRES), s("step", add=10)).apply_async()
    [letter] = letters(producer, lead, 1)
    until(lambda: producer.app.AsyncResult(line.id).state == "FAILURE", 30, "the chain's result is a failure")
    assert producer.runs("step", line.id) == []
    replay(operator, letter)
    until(lambda: producer.runs("step", line.id), 60, "the rest of the chain")
    until(lambda: producer.app.AsyncResult(line.id).state == "SUCCESS", 30, "its result")
    assert producer.app.AsyncResult(line.id).get(timeout=60) == 12
    assert letters(producer, lead, 1)[0].resolved_at


def check_unserializable_result(producer: CanvasClient, operator: Harness) -> None:
    s, lead = producer.s, new()
    odd = s("step", how="unserialisable", task_id=lead).set(link=[s("step"), s("step", 7, si=True)])
    chain(odd, s("plain_step")).apply_async()
    found = {letter.payload["step"]: letter for letter in letters(producer, lead, 2)}
    assert set(found) == {"link 0", "chain"}, "a link that takes no result is sent"
    until(lambda: [run for run in producer.runs("step") if run["got"] == 7], 30, "it ran")
    for letter in found.values():
        assert (letter.reason, bytes(letter.body)) == ("undecodable", b"")
        assert "nothing to replay" in letter.error_message
        assert letter.error_type == "EncodeError"
        assert "object object" in letter.payload["args"][0]
        with pytest.raises(NoMessage, match="manually"):
            replay(operator, letter)


def check_group_member(producer: CanvasClient) -> None:
    s, lead = producer.s, new()
    members = group(s("step", 1), s("step", 2).set(serializer="no such"), s("step", 3))
    s("step", task_id=lead).set(link=[members]).apply_async(headers={"harness_correlation_id": lead})
    [letter] = letters(producer, lead, 1)
    assert letter.payload["args"] == [1, 2]
    until(lambda: len(producer.of(lead)) >= 3, 60, "the other members")
    assert len(producer.of(lead)) == 3


def check_chord_body(producer: CanvasClient, operator: Harness) -> None:
    s, first, second = producer.s, new(), new()
    body = s("total").set(expires=INVALID_EXPIRES, link_error=[s("errback")])
    result = chord([s("step", 1, task_id=first), s("step", 2, task_id=second)], body).apply_async()
    producer.fails(result)
    until(lambda: producer.state.letter(result.id), 60, "the body's dead letter")
    letter = producer.state.letter(result.id)
    assert letter.failures[0]["parent"]["job_id"] in (first, second)
    assert (letter.reason, letter.payload["args"], letter.payload["step"]) == (
        "broker",
        [[2, 3]],
        "the body of the chord",
    )
    until(lambda: [run for run in producer.runs("errback") if run["got"] == result.id], 60, "the body's errback")
    replay(operator, letter)
    until(lambda: producer.runs("total", result.id), 60, "the body")
    assert [run["got"] for run in producer.runs("total", result.id)] == [[2, 3]]


def check_unserializable_chord_member(producer: CanvasClient) -> None:
    s, odd = producer.s, new()
    result = chord([s("step", how="unserialisable", task_id=odd), s("step", 2)], s("total")).apply_async()
    producer.fails(result)
    [letter] = letters(producer, odd, 1)
    assert (letter.job_id, letter.task, letter.reason) == (result.id, "total", "undecodable")
    assert producer.state.fence(odd) == "done"
    assert producer.runs("total", result.id) == []


def check_errback(producer: CanvasClient) -> None:
    s, dead = producer.s, new()
    bad = s("plain_errback").set(expires=INVALID_EXPIRES)
    s("step", how="dead", task_id=dead).set(link_error=[bad, s("errback")]).apply_async()
    [letter] = letters(producer, dead, 1)
    assert (letter.task, letter.payload["step"], letter.payload["args"]) == ("plain_errback", "errback 0", [dead])
    until(lambda: [run for run in producer.runs("errback") if run["got"] == dead], 60, "the other errback")
    assert producer.state.letter(dead).reason == "permanent"


def check_plain_task(producer: CanvasClient, operator: Harness) -> None:
    s, lead = producer.s, new()
    s("step", task_id=lead).set(link=[s("plain_step", 5).set(expires=INVALID_EXPIRES)]).apply_async()
    [letter] = letters(producer, lead, 1)
    assert (letter.service, letter.task, letter.consumer) == ("tests", "plain_step", "tests/outside:plain_step")
    replay(operator, letter)
    until(lambda: producer.runs("plain_step", letter.job_id), 60, "it ran")
    until(lambda: letters(producer, lead, 1)[0].resolved_at, 30, "its dead letter is closed")
    assert producer.state.inbox(letter.job_id) is None, "the relay deletes the row"
    assert producer.state.fence(letter.job_id) is None
    assert len(producer.runs("plain_step", letter.job_id)) == 1


def check_conflicting_id(producer: CanvasClient) -> None:
    """A callback that reuses the ID of a finished or waiting job becomes a conflict and leaves that job alone."""
    s, lead, report = producer.s, new(), new()
    assert s("step", 7, task_id=report).apply_async().get(timeout=60) == 8
    same = s("step", got=7, task_id=report, si=True).set(expires=INVALID_EXPIRES)
    other = s("step", 8, task_id=report, si=True).set(expires=INVALID_EXPIRES)
    for _ in range(2):
        s("step", task_id=lead).set(link=[same, other]).apply_async()
    [letter] = letters(producer, lead, 1)
    assert letter.job_id.startswith(f"{report}#")
    assert (letter.reason, letter.payload["args"]) == ("conflict", [8])
    assert [run["got"] for run in producer.runs("step", report)] == [7]

    lead, waiting = new(), new()
    s("step", 7, task_id=waiting).set(countdown=3600).apply_async()
    until(lambda: producer.state.inbox(waiting), 60, "it waits")
    s("step", task_id=lead).set(
        link=[s("step", 8, task_id=waiting, si=True).set(expires=INVALID_EXPIRES)]
    ).apply_async()
    [letter] = letters(producer, lead, 1)
    assert (letter.reason, letter.payload["args"]) == ("conflict", [8])
    producer.state.sql("UPDATE core.inbox SET available_at = now() WHERE job_id = :id", id=waiting)
    until(lambda: producer.state.fence(waiting) == "done", 60, "it runs")
    assert [run["got"] for run in producer.runs("step", waiting)] == [7]


def check_outside_prefix(producer: CanvasClient, operator: Harness) -> None:
    """The replay of an unknown task whose name starts with `outside:` must not be closed as sent."""
    odd = new()
    producer.s("outside:plain_step", task_id=odd).apply_async()
    until(lambda: producer.state.inbox(odd), 60, "it waits for a worker that knows it")
    producer.state.sql("UPDATE core.inbox SET attempts = 4, available_at = now() WHERE job_id = :id", id=odd)
    letter = until(lambda: producer.state.letter(odd), 60, "its letter")
    assert letter.reason == "unknown_task"
    replay(operator, letter)
    until(lambda: (row := producer.state.inbox(odd)) and row.failures, 60, "the replay is delivered and deferred")
    assert producer.state.fence(odd) == "waiting"
    producer.state.sql("DELETE FROM core.inbox WHERE job_id = :id", id=odd)


on_redis = pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)


@on_redis
def test_unroutable_callback_on_redis_is_recorded_once_despite_crashes(
    start_worker: Callable[..., Worker], broker_url: str, redis_url: str, state: State, tmp_path: Path
) -> None:
    """kombu drops unroutable messages. The process dies between writing the dead letter and acknowledging."""
    producer = CanvasClient(broker_url, redis_url, state, tmp_path)
    environment = {"CANVAS": "1", failpoints.VARIABLE: str(producer.points)}
    worker = start_worker(result_backend=redis_url, harness_relay="off", environment=environment)
    s, lead = producer.s, new()
    step_ids = [assign_ids({}, "tests/step", lead, "link", position)["options"]["task_id"] for position in range(3)]
    for step_id in step_ids[:2]:
        producer.armed[step_id] = failpoints.arm(producer.points, "before_alert", "kill_process", step_id)
    bad = s("step", 1).set(exchange="no-such-exchange", routing_key="x")
    s("step", task_id=lead).set(link=[bad.clone(), bad.clone(), bad.clone(), s("step", 2)]).apply_async()
    found = letters(producer, lead, 3)
    assert [letter.job_id for letter in found] == step_ids
    assert {(letter.reason, letter.error_type, letter.queue) for letter in found} == {("broker", "NoRoute", "jobs")}
    until(lambda: all(producer.armed[one].fired for one in step_ids[:2]), 60, "both died")
    until(lambda: [run for run in producer.runs("step") if run["got"] == 1], 60, "the last link, by the third delivery")
    until(lambda: producer.app.AsyncResult(lead).state == "FAILURE", 60, "the failure is stored")
    assert worker.alive
    assert len(state.letters()) == 3
    assert state.effects(lead) == 1
    producer.close()


on_rabbitmq = pytest.mark.parametrize(
    "broker_url", [pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True
)


@on_rabbitmq
def test_callback_rejected_by_rabbitmq_is_dead_lettered(
    start_worker: Callable[..., Worker], broker_url: str, redis_url: str, state: State, tmp_path: Path
) -> None:
    """Covers a missing exchange, a missing binding, an invalid priority, a full queue and a mismatched declaration."""
    producer = CanvasClient(broker_url, redis_url, state, tmp_path)
    with Connection(broker_url) as connection:
        channel = connection.default_channel
        limit = {"x-max-length": 1, "x-overflow": "reject-publish"}
        Queue("full", Exchange(EXCHANGE, "direct"), "full", queue_arguments=limit)(channel).declare()
        connection.Producer().publish(b"", routing_key="full")
    worker = start_worker(
        result_backend=redis_url,
        harness_outage_hold=5.0,
        harness_relay="off",
        environment={"CANVAS": "1"},
    )
    s, lead = producer.s, new()
    bad = {
        "missing": s("step", 1).set(exchange="no-such-exchange", routing_key="x"),
        "nowhere": s("step", 2).set(exchange=EXCHANGE, routing_key="x"),
        "priority": s("step", 3).set(priority=999),
        "full": s("step", 4).set(exchange=EXCHANGE, routing_key="full"),
        "declared otherwise": s("step", 6).set(queue="full"),
    }
    good = s("step", 5)
    s("step", task_id=lead).set(link=[*bad.values(), good]).apply_async()
    found = {letter.payload["args"][1]: letter for letter in letters(producer, lead, 5)}
    assert sorted(found) == [1, 2, 3, 4, 6]
    for letter in found.values():
        assert (letter.reason, bool(letter.body)) == ("broker", True), letter.error_message
    assert "no-such-exchange" in found[1].error_message
    assert "NO_ROUTE" in found[2].error_message
    assert "MessageNacked" in found[4].error_message
    assert "PRECONDITION_FAILED" in found[6].error_message
    assert found[1].queue == found[2].queue == "jobs", "a replay goes to the task's queue"
    until(lambda: [run for run in producer.runs("step") if run["got"] == 1], 60, "the last link, after all of them")
    assert not worker.has_logged("could not be sent"), "the parent is not redelivered"
    producer.close()


def test_unexpected_error_dead_letters_all_callbacks(
    operator: Harness, state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    def breaks(*_: Any, **__: Any) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr(callbacks, "succeed", breaks)
    lead = new()
    message = Message(b"[]", "application/json", "utf-8", {"id": lead, "task": "step"}, {}, "jobs")
    copy = build_delivery(BrokerMessage(message, redelivered=False, worker="w"), "tests")
    for _ in range(2):
        step = {"task": "step", "args": [], "kwargs": {}, "options": {}}
        callbacks.Callbacks(operator, None, copy, Context(id=lead, callbacks=[step])).send(Completed(1))
    [letter] = state.letters()
    assert letter.payload["kwargs"]["callbacks"][0]["task"] == "step"
    assert (letter.reason, letter.payload["parent"]["job_id"]) == ("undecodable", lead)
    callbacks.Callbacks(operator, None, copy, Context(id=lead)).send(Completed(1))
    assert len(state.letters()) == 1, "a job without callbacks leaves no dead letter"


def test_callback_that_needs_unstored_result_is_dead_lettered(
    broker_url: str, redis_url: str, state: State, tmp_path: Path, start_worker: Callable[..., Worker], sender: Celery
) -> None:
    """The job first runs without callbacks or a result backend. A duplicate then arrives with callbacks."""
    start_worker()
    lead, linked, free, rest = (new() for _ in range(4))
    sender.send_task("credit", task_id=lead)
    until(lambda: state.settled(lead), 60)
    link = sender.signature("credit", task_id=linked)
    unneeding = sender.signature("credit", task_id=free, immutable=True)
    then = chain(sender.signature("credit", task_id=rest), sender.signature("credit", task_id=new()))
    for _ in range(3):
        sender.send_task("credit", task_id=lead, link=[link, unneeding], chain=[*reversed(then.tasks)])
    until(lambda: state.settled(free), 60, "the callback that needs no result is sent")
    for step in (linked, rest):
        until(lambda step=step: state.letter(step), 60, "the step's dead letter")
        letter = state.letter(step)
        assert (letter.reason, letter.error_type) == ("undecodable", "ResultNotKept")
        assert "no result backend" in letter.error_message
        assert state.effects(step) == 0
    assert (state.effects(lead), state.effects(free)) == (1, 1)
    assert len(state.letters()) == 2


@pytest.mark.parametrize(
    "options",
    [{"tenant": "acme", "headers": {"region": "eu"}}, {"headers": {"harness_tenant": "acme", "region": "eu"}}],
)
def test_unsendable_callback_keeps_tenant_and_headers(operator, state, options):
    message = Message(b"[]", "application/json", "utf-8", {"id": "parent", "task": "step"}, {}, "jobs")
    delivery = build_delivery(BrokerMessage(message, redelivered=False), "tests")
    link = {"task": "step", "args": [], "kwargs": {}, "options": {"expires": INVALID_EXPIRES, **options}}
    callbacks.Callbacks(operator, None, delivery, Context(id="parent", callbacks=[link])).send(Completed(1))
    [dead_letter] = state.letters()
    assert dead_letter.tenant == "acme"
    assert json.loads(bytes(dead_letter.headers)).items() >= {"harness_tenant": "acme", "region": "eu"}.items()

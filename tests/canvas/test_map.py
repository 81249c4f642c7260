"""`map`, `starmap` and `chunks` run each item as a job and return the same results as Celery."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import chord, chunks, group, xmap, xstarmap

from harness.testing import failpoints
from tests.canvas.helpers import CanvasClient, new, replay
from tests.rigs.workers import State, Worker, on_one_broker, until


@pytest.fixture
def producer(broker_url: str, redis_url: str, state: State, tmp_path: Path) -> Iterator[CanvasClient]:
    (tmp_path / "points").mkdir()
    made = CanvasClient(broker_url, redis_url, state, tmp_path / "points")
    yield made
    made.close()


@pytest.fixture
def worker(start_worker: Callable[..., Worker], redis_url: str, producer: CanvasClient) -> Worker:
    environment = {"CANVAS": "1", failpoints.VARIABLE: str(producer.points)}
    return start_worker(result_backend=redis_url, concurrency=3, environment=environment)


@on_one_broker
def test_each_item_is_a_job(producer: CanvasClient, worker: Worker) -> None:
    check_results(producer)
    check_inside_canvas(producer)
    check_failed_item(producer)
    check_duplicate_id(producer)
    check_ignored_results(producer)
    check_expired_message(producer)
    check_protocol_1(producer)
    check_crashes(producer, worker)
    assert xmap(producer.s("plain"), [1, 2], app=producer.app).apply_async().get(timeout=30) == [2, 3], (
        "plain tasks are unaffected"
    )
    xmap(producer.s("of another release"), [1, 2], app=producer.app).apply_async()
    waiting = "SELECT count(*) FROM core.inbox WHERE task = 'of another release'"
    until(lambda: producer.state.sql(waiting)[0][0] == 2, 30, "both items wait for a worker that knows the job")


def check_results(producer: CanvasClient) -> None:
    step, app = producer.s("step"), producer.app
    assert xmap(step, [1, 2, 3], app=app).apply_async().get(timeout=60) == [2, 3, 4]
    assert xstarmap(step, [(1, 10), (2, 20)], app=app).apply_async().get(timeout=60) == [11, 22]
    assert chunks(step, [(n, 1) for n in range(5)], 2, app=app).apply_async().get(timeout=60) == [[1, 2], [3, 4], [5]]
    assert xmap(step, [], app=app).apply_async().get(timeout=60) == []
    assert len(producer.runs("step")) == 10


def check_inside_canvas(producer: CanvasClient) -> None:
    mapped = xmap(producer.s("step"), [1, 2], app=producer.app)
    line = producer.s("step") | mapped | producer.s("total") | producer.s("plain_step")
    assert line.apply_async().get(timeout=60) == 6
    assert group(mapped, producer.s("step")).apply_async().get(timeout=60) == [[2, 3], 1]
    assert (group(mapped, producer.s("step")) | producer.s("plain_total", [7], si=True)).apply_async().get(
        timeout=60
    ) == 7


def check_failed_item(producer: CanvasClient) -> None:
    items, outer = [(1,), (2, 1, "dead"), (3, 1, "retry")], new()
    mapped = xstarmap(producer.s("step"), items, app=producer.app)
    headers = {"harness_correlation_id": outer, "harness_tenant": "acme"}
    result = mapped.apply_async(task_id=outer, headers=headers, link_error=producer.s("errback"))
    producer.fails(result)
    until(lambda: producer.runs("errback"), 30, "the errback")
    assert sorted(producer.of(outer), key=str) == [("errback", outer), ("step", 1), ("step", 3)]
    [letter] = producer.state.letters()
    assert (letter.task, letter.reason) == ("step", "permanent")
    assert (letter.correlation_id, letter.tenant) == (outer, "acme")


def check_duplicate_id(producer: CanvasClient) -> None:
    mapped, outer = xmap(producer.s("step"), [1, 2, 3], app=producer.app), new()
    for _ in range(2):
        result = mapped.apply_async(task_id=outer, headers={"harness_correlation_id": outer})
        assert result.get(timeout=60) == [2, 3, 4]
    until(lambda: len(producer.of(outer)) >= 3, 30, "all items")
    assert len(producer.of(outer)) == 3


def check_ignored_results(producer: CanvasClient) -> None:
    carried = new()
    xmap(producer.s("step"), range(4), app=producer.app).apply_async(
        ignore_result=True, headers={"harness_correlation_id": carried}
    )
    until(lambda: len(producer.of(carried)) == 4, 30, "all items")


def check_expired_message(producer: CanvasClient) -> None:
    outer = new()
    # Set only the header. With `expires=`, a producer without the harness makes RabbitMQ drop the message.
    late = xmap(producer.s("step"), [1], app=producer.app).set(headers={"expires": "2020-01-01T00:00:00+00:00"})
    producer.fails((late | producer.s("step")).apply_async())
    producer.fails(chord([late, producer.s("step")], producer.s("total")).apply_async())
    # Celery 5.5 ignores the options of a map signature that is sent on its own.
    producer.fails(late.apply_async(task_id=outer, headers=late.options["headers"], link_error=producer.s("errback")))
    until(lambda: [run for run in producer.runs("errback") if run["got"] == outer], 30, "its errback")
    assert producer.state.letter(outer).reason == "expired"


def check_protocol_1(producer: CanvasClient) -> None:
    producer.app.conf.task_protocol = 1
    producer.app.amqp.__dict__.pop("create_task_message", None)
    try:
        assert xmap(producer.s("step"), [5, 6], app=producer.app).apply_async().get(timeout=60) == [6, 7]
    finally:
        producer.app.conf.task_protocol = 2
        producer.app.amqp.__dict__.pop("create_task_message", None)


def check_crashes(producer: CanvasClient, worker: Worker) -> None:
    """Kill the process after the commit and while it sends the items."""
    for point, who in (("after_commit", "process"), ("before_send", "worker"), ("after_send", "process")):
        outer = new()
        producer.arm(point, who, outer)
        result = xmap(producer.s("step"), range(5), app=producer.app).apply_async(
            task_id=outer, headers={"harness_correlation_id": outer}
        )
        producer.fired(point, worker if who == "worker" else None)
        assert result.get(timeout=60) == [1, 2, 3, 4, 5], point
        assert len(producer.of(outer)) == 5, point


@on_one_broker
def test_map_needs_result_backend_only_for_later_steps(
    start_worker: Callable[..., Worker], producer: CanvasClient, database: str, redis_url: str
) -> None:
    """If a later step needs the results, the map is dead-lettered before any item runs."""
    worker = start_worker(environment={"CANVAS": "1"})
    alone, joined = new(), new()
    xmap(producer.s("step"), [1, 2, 3], app=producer.app).apply_async(headers={"harness_correlation_id": alone})
    until(lambda: len(producer.of(alone)) == 3, 30, "all items")
    mapped = xmap(producer.s("step"), [1, 2], app=producer.app).set(task_id=joined)
    result = (mapped | producer.s("total")).apply_async(headers={"harness_correlation_id": joined})
    letter = until(lambda: producer.state.letter(joined), 30, "a dead letter")
    assert (letter.task, letter.reason) == ("harness.map", "permanent")
    assert "set result_backend" in letter.error_message
    worker.stop()  # if the message were redelivered, the next worker would store the failure
    start_worker(environment={"CANVAS": "1"}, result_backend=redis_url)
    replay(database, joined, producer.state)
    assert result.get(timeout=30) == 5
    assert len(producer.of(joined)) == 3

"""`map`, `starmap` and `chunks` run each item as a job and return the same results as Celery."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import chord, chunks, group, xmap, xstarmap

from harness.testing import failpoints
from tests.canvas.helpers import CanvasClient, new, replay
from tests.rigs.workers import State, Worker, on_one_broker, until


@pytest.fixture
def desk(broker_url: str, redis_url: str, state: State, tmp_path: Path) -> Iterator[CanvasClient]:
    (tmp_path / "points").mkdir()
    made = CanvasClient(broker_url, redis_url, state, tmp_path / "points")
    yield made
    made.close()


@pytest.fixture
def worker(start_worker: Callable[..., Worker], redis_url: str, desk: CanvasClient) -> Worker:
    environment = {"CANVAS": "1", failpoints.VARIABLE: str(desk.points)}
    return start_worker(result_backend=redis_url, concurrency=3, environment=environment)


@on_one_broker
def test_each_item_is_a_job(desk: CanvasClient, worker: Worker) -> None:
    check_results(desk)
    check_inside_canvas(desk)
    check_failed_item(desk)
    check_duplicate_id(desk)
    check_ignored_results(desk)
    check_expired_message(desk)
    check_protocol_1(desk)
    check_crashes(desk, worker)
    assert xmap(desk.s("plain"), [1, 2], app=desk.app).apply_async().get(timeout=30) == [2, 3], (
        "plain tasks are unaffected"
    )
    xmap(desk.s("of another release"), [1, 2], app=desk.app).apply_async()
    waiting = "SELECT count(*) FROM core.inbox WHERE task = 'of another release'"
    until(lambda: desk.state.sql(waiting)[0][0] == 2, 30, "both items wait for a worker that knows the job")


def check_results(desk: CanvasClient) -> None:
    step, app = desk.s("step"), desk.app
    assert xmap(step, [1, 2, 3], app=app).apply_async().get(timeout=60) == [2, 3, 4]
    assert xstarmap(step, [(1, 10), (2, 20)], app=app).apply_async().get(timeout=60) == [11, 22]
    assert chunks(step, [(n, 1) for n in range(5)], 2, app=app).apply_async().get(timeout=60) == [[1, 2], [3, 4], [5]]
    assert xmap(step, [], app=app).apply_async().get(timeout=60) == []
    assert len(desk.runs("step")) == 10


def check_inside_canvas(desk: CanvasClient) -> None:
    mapped = xmap(desk.s("step"), [1, 2], app=desk.app)
    line = desk.s("step") | mapped | desk.s("total") | desk.s("plain_step")
    assert line.apply_async().get(timeout=60) == 6
    assert group(mapped, desk.s("step")).apply_async().get(timeout=60) == [[2, 3], 1]
    assert (group(mapped, desk.s("step")) | desk.s("plain_total", [7], si=True)).apply_async().get(timeout=60) == 7


def check_failed_item(desk: CanvasClient) -> None:
    items, outer = [(1,), (2, 1, "dead"), (3, 1, "retry")], new()
    mapped = xstarmap(desk.s("step"), items, app=desk.app)
    headers = {"harness_correlation_id": outer, "harness_tenant": "acme"}
    result = mapped.apply_async(task_id=outer, headers=headers, link_error=desk.s("errback"))
    desk.fails(result)
    until(lambda: desk.runs("errback"), 30, "the errback")
    assert sorted(desk.of(outer), key=str) == [("errback", outer), ("step", 1), ("step", 3)]
    [letter] = desk.state.letters()
    assert (letter.task, letter.reason) == ("step", "permanent")
    assert (letter.correlation_id, letter.tenant) == (outer, "acme")


def check_duplicate_id(desk: CanvasClient) -> None:
    mapped, outer = xmap(desk.s("step"), [1, 2, 3], app=desk.app), new()
    for _ in range(2):
        result = mapped.apply_async(task_id=outer, headers={"harness_correlation_id": outer})
        assert result.get(timeout=60) == [2, 3, 4]
    until(lambda: len(desk.of(outer)) >= 3, 30, "all items")
    assert len(desk.of(outer)) == 3


def check_ignored_results(desk: CanvasClient) -> None:
    carried = new()
    xmap(desk.s("step"), range(4), app=desk.app).apply_async(
        ignore_result=True, headers={"harness_correlation_id": carried}
    )
    until(lambda: len(desk.of(carried)) == 4, 30, "all items")


def check_expired_message(desk: CanvasClient) -> None:
    outer = new()
    # Set only the header. With `expires=`, a producer without the harness makes RabbitMQ drop the message.
    late = xmap(desk.s("step"), [1], app=desk.app).set(headers={"expires": "2020-01-01T00:00:00+00:00"})
    desk.fails((late | desk.s("step")).apply_async())
    desk.fails(chord([late, desk.s("step")], desk.s("total")).apply_async())
    # Celery 5.5 ignores the options of a map signature that is sent on its own.
    desk.fails(late.apply_async(task_id=outer, headers=late.options["headers"], link_error=desk.s("errback")))
    until(lambda: [run for run in desk.runs("errback") if run["got"] == outer], 30, "its errback")
    assert desk.state.letter(outer).reason == "expired"


def check_protocol_1(desk: CanvasClient) -> None:
    desk.app.conf.task_protocol = 1
    desk.app.amqp.__dict__.pop("create_task_message", None)
    try:
        assert xmap(desk.s("step"), [5, 6], app=desk.app).apply_async().get(timeout=60) == [6, 7]
    finally:
        desk.app.conf.task_protocol = 2
        desk.app.amqp.__dict__.pop("create_task_message", None)


def check_crashes(desk: CanvasClient, worker: Worker) -> None:
    """Kill the process after the commit and while it sends the items."""
    for point, who in (("after_commit", "process"), ("before_send", "worker"), ("after_send", "process")):
        outer = new()
        desk.arm(point, who, outer)
        result = xmap(desk.s("step"), range(5), app=desk.app).apply_async(
            task_id=outer, headers={"harness_correlation_id": outer}
        )
        desk.fired(point, worker if who == "worker" else None)
        assert result.get(timeout=60) == [1, 2, 3, 4, 5], point
        assert len(desk.of(outer)) == 5, point


@on_one_broker
def test_map_needs_result_backend_only_for_later_steps(
    start_worker: Callable[..., Worker], desk: CanvasClient, database: str, redis_url: str
) -> None:
    """If a later step needs the results, the map is dead-lettered before any item runs."""
    worker = start_worker(environment={"CANVAS": "1"})
    alone, joined = new(), new()
    xmap(desk.s("step"), [1, 2, 3], app=desk.app).apply_async(headers={"harness_correlation_id": alone})
    until(lambda: len(desk.of(alone)) == 3, 30, "all items")
    mapped = xmap(desk.s("step"), [1, 2], app=desk.app).set(task_id=joined)
    result = (mapped | desk.s("total")).apply_async(headers={"harness_correlation_id": joined})
    letter = until(lambda: desk.state.letter(joined), 30, "a dead letter")
    assert (letter.task, letter.reason) == ("harness.map", "permanent")
    assert "set result_backend" in letter.error_message
    worker.kill()
    start_worker(environment={"CANVAS": "1"}, result_backend=redis_url)
    replay(database, joined, desk.state)
    assert result.get(timeout=30) == 5
    assert len(desk.of(joined)) == 3

"""With the SQLAlchemy result backend, Celery's `chord_unlock` task polls for results and sends the body."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import chain, chord, group

from harness.testing import failpoints
from tests.canvas.cancellation import check_replay_before_cancellation_notice
from tests.canvas.helpers import CanvasClient, new, replay
from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")

on_one_broker = pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)


@pytest.fixture
def backend(database: str) -> str:
    return "db+" + database.replace("postgresql://", "postgresql+psycopg2://", 1)


@pytest.fixture
def producer(broker_url: str, backend: str, state: State, tmp_path: Path) -> Iterator[CanvasClient]:
    (tmp_path / "points").mkdir()
    made = CanvasClient(broker_url, backend, state, tmp_path / "points")
    yield made
    made.close()


@on_one_broker
def test_chords_and_results_work_with_database_backend(
    producer: CanvasClient, start_worker: Callable[..., Worker], backend: str, database: str, tmp_path: Path
) -> None:
    worker = start_worker(
        result_backend=backend,
        task_track_started=True,
        result_chord_retry_interval=0.3,
        concurrency=3,
        environment={"CANVAS": "1", failpoints.VARIABLE: str(producer.points)},
    )
    s, first, alone, dead, switch = producer.s, new(), new(), new(), tmp_path / "switch"
    producer.arm("after_commit", "process", first)
    line = chain(
        group(s("step", 1, task_id=first), s("plain_step", 2), s("step", 3, how="retry")), s("total"), s("step")
    )
    result = line.apply_async()
    producer.fired("after_commit")
    assert result.get(timeout=60) == 2 + 3 + 4 + 1
    assert len(producer.runs("total")) == 1

    producer.arm("before_store", "process", alone)
    assert s("step", 41, task_id=alone).apply_async().get(timeout=60) == 42
    for _ in range(2):
        # Count from the current value: the crash record and broker redeliveries are duplicates too.
        before = worker.text().count(f"duplicate job_id={alone}")
        s("step", 41, task_id=alone).apply_async()
        until(lambda n=before: worker.text().count(f"duplicate job_id={alone}") > n, 60, "a duplicate")
    until(lambda: producer.app.AsyncResult(alone).state == "SUCCESS", 20, "not STARTED for ever")
    assert producer.app.AsyncResult(alone).get(timeout=60) == 42

    body = s("total")
    body.set(link_error=[s("errback")])
    failed = chord([s("step", how="dead", switch=str(switch), task_id=dead), s("step", 5)], body).apply_async()
    producer.fails(failed)
    switch.touch()
    replay(database, dead, producer.state)
    until(lambda: producer.app.AsyncResult(dead).state == "SUCCESS", 60, "the header's replay")
    assert producer.app.AsyncResult(failed.id).state == "FAILURE"
    until(lambda: producer.runs("errback"), 30, "the body's errback")
    assert [run["got"] for run in producer.runs("errback")] == [failed.id]
    assert len(producer.runs("total")) == 1

    # An unsendable body is dead-lettered, although `chord_unlock` is a plain task.
    unsent = chord([s("step", 1), s("step", 2)], s("total").set(expires="whenever", link_error=[s("errback")]))
    body = unsent.apply_async()
    letter = until(lambda: producer.state.letter(body.id), 60, "the body's dead letter")
    assert (letter.reason, letter.task, letter.payload["args"]) == ("broker", "total", [[2, 3]])
    assert letter.payload["parent"]["task"] == "celery.chord_unlock"
    producer.fails(body)
    until(lambda: [run for run in producer.runs("errback") if run["got"] == body.id], 30, "the body's errback")
    replay(database, body.id, producer.state)
    until(lambda: producer.runs("total", body.id), 60, "the body")
    assert [run["got"] for run in producer.runs("total", body.id)] == [[2, 3]]


@on_one_broker
def test_cancelled_member_fails_its_chord_even_if_its_replay_overtakes_the_notice(
    producer: CanvasClient, start_worker: Callable[..., Worker], backend: str, database: str
) -> None:
    producer.app.AsyncResult(new()).forget()  # creates the tables, over which the worker's processes would race
    start_worker(result_backend=backend, result_chord_retry_interval=0.3, environment={"CANVAS": "1"})
    check_replay_before_cancellation_notice(producer, database)

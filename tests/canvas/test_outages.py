"""A broker outage while callbacks are being sent neither loses nor duplicates them."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import chain, chord, group

from tests.canvas.helpers import CanvasClient, new
from tests.rigs.gate import Gate
from tests.rigs.workers import State, Worker, until


@pytest.fixture
def producer(broker_url: str, redis_url: str, state: State, tmp_path: Path) -> Iterator[CanvasClient]:
    made = CanvasClient(broker_url, redis_url, state, tmp_path)
    yield made
    made.close()


@pytest.fixture
def gate(broker_url: str) -> Iterator[Gate]:
    made = Gate(broker_url)
    yield made
    made.shut()


@pytest.mark.usefixtures("no_redelivery")
def test_callbacks_are_sent_after_broker_outage(
    producer: CanvasClient, gate: Gate, start_worker: Callable[..., Worker], redis_url: str, broker_url: str
) -> None:
    """Publishing is retried. After `outage_hold` the message is requeued, and its redelivery sends the callback."""
    gate.open()
    worker = start_worker(
        result_backend=redis_url,
        broker_read_url=broker_url,
        broker_write_url=gate.url,
        broker_connection_timeout=1,
        harness_outage_hold=4.0,
        harness_relay="off",  # it would publish through the gate, too
        worker_send_task_events=False,  # so that the main process only consumes
        options=["--without-heartbeat"],
        environment={"CANVAS": "1"},
    )
    gate.shut()
    s = producer.s
    lead, gid = new(), new()
    line = chain(s("step", task_id=lead), s("plain_step"), s("step")).apply_async()
    until(lambda: worker.has_logged(f"a callback of job {lead} can't be sent now"), 60, "it is held")
    gate.open()
    assert line.get(timeout=60) == 3
    gate.shut()

    failing = s("credit", points="many", task_id=new())
    failing.set(link_error=[s("errback")])
    failing.apply_async()
    parts = chord(group([s("step", 1), s("step", 2)], task_id=gid), s("total")).apply_async()
    until(lambda: worker.text().count("duplicate job_id=") >= 2, 90, "both went back to the broker")
    gate.open()
    assert parts.get(timeout=90) == 5
    until(lambda: producer.runs("errback"), 60, "the errback")
    assert [run["got"] for run in producer.runs("errback")] == [failing.id]
    assert len(producer.runs("total")) == 1
    assert len(producer.runs("step")) == 4
    assert len(producer.runs("plain_step")) == 1

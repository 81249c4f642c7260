"""A job that expires in the queue becomes a dead letter instead of being dropped by the broker."""

import time
from collections.abc import Callable
from uuid import uuid4

import pytest
from celery import Celery
from sqlalchemy.orm import Session

from harness import Harness
from tests.rigs.workers import State, Worker, client, until

pytestmark = pytest.mark.usefixtures("no_redelivery")


def test_job_expired_in_queue_becomes_a_dead_letter(
    start_worker: Callable[..., Worker], broker_url: str, database: str, state: State
) -> None:
    app = client(broker_url)
    harness = Harness(app, service="tests", database_url=database)

    @harness.job(name="credit", shared=False)
    def credit(session: Session) -> None: ...

    late, in_time = uuid4().hex, uuid4().hex
    credit.apply_async(task_id=late, expires=0.5)
    credit.apply_async(task_id=in_time, expires=600)
    app.close()
    time.sleep(1.5)
    worker = start_worker()
    letter = until(lambda: state.letter(late), 30, "a letter")
    assert (letter.reason, state.effects(late)) == ("expired", 0)
    until(lambda: state.settled(in_time), 30, "the other one runs")
    assert state.effects(in_time) == 1
    assert not worker.has_logged("without the harness")
    foreign, sent = client(broker_url), uuid4().hex
    foreign.send_task("credit", task_id=sent, expires=600)
    until(lambda: state.settled(sent), 30, "that of a foreign producer runs")
    warning = "credit is sent with expires= by a producer without the harness"
    until(lambda: worker.has_logged(warning) is broker_url.startswith("amqp"))
    foreign.close()


def test_plain_task_keeps_its_message_ttl(rabbitmq_url: str) -> None:
    app = Celery("plain", broker=rabbitmq_url, set_as_current=False)

    @app.task(name="plain", shared=False)
    def plain() -> None: ...

    plain.apply_async(expires=30)
    with app.connection_for_read() as connection:
        message = until(lambda: connection.default_channel.basic_get("celery"), 30, "the message")
    assert int(message.properties["expiration"]) > 20_000
    app.close()

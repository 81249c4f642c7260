"""A job is resent to the queue that it came from, however it was routed there."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from celery import Celery
from kombu import Exchange

from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")

#: The binding of each queue in `task_queues`, by name.
QUEUES = {
    "jobs": {"exchange": "jobs", "routing_key": "jobs"},
    "plainly": {"exchange": "orders", "exchange_type": "direct", "routing_key": "new"},
    "as well": {"exchange": "orders", "exchange_type": "direct", "routing_key": "new"},
    "by pattern": {"exchange": "events", "exchange_type": "topic", "routing_key": "order.*"},
    "all": {"exchange": "events", "exchange_type": "topic", "routing_key": "#"},
    "told": {"exchange": "news", "exchange_type": "fanout"},
}
TYPES = {"orders": "direct", "events": "topic", "news": "fanout"}


@pytest.mark.parametrize(
    ("read", "exchange", "key"),
    [
        ("plainly", "orders", "new"),
        ("as well", "orders", "new"),
        ("by pattern", "events", "order.paid"),
        ("all", "events", "order.paid"),
        ("told", "news", "told"),
    ],
)
def test_retry_returns_to_original_queue(
    start_worker: Callable[..., Worker], sender: Celery, state: State, read: str, exchange: str, key: str
) -> None:
    worker = start_worker(concurrency=1, task_queues=QUEUES, options=["-Q", read])
    where = Exchange(exchange, TYPES[exchange])

    def is_subscribed() -> bool:
        sender.send_task("plain", [1], task_id="probe", exchange=where, routing_key=key, declare=[where])
        return worker.has_logged("[probe] received")

    until(is_subscribed)  # Redis drops fanout messages that are sent before the worker subscribes.
    for job in ("fails_until", "permanent"):
        args = [2] if job == "fails_until" else []
        sender.send_task(job, args, task_id=job, exchange=where, routing_key=key, declare=[where])
        until(lambda job=job: state.settled(job), 30, f"{job} ends; see {worker.log}")
    assert (state.effects("fails_until"), state.fence("fails_until")) == (1, "done")
    assert state.letter("permanent").queue == read

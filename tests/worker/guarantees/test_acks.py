"""A message is acknowledged only after its outcome is recorded, even with `acks_late=False`."""

from collections.abc import Callable
from uuid import uuid4

import pytest
from celery import Celery

from tests.rigs.servers import run_sql
from tests.rigs.workers import State, Worker, on_one_broker, until

pytestmark = pytest.mark.usefixtures("odd_jobs")


def test_acks_late_switched_off_loses_nothing(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    job_id = uuid4().hex
    first = start_worker(concurrency=1)
    with state.block_handlers():
        sender.send_task("early", kwargs={"pause": 0.0}, task_id=job_id)
        until(state.running)
        # The event loop would have sent an early acknowledgement before it replies.
        assert sender.control.ping(timeout=60, limit=1)
        first.kill()
    assert state.fence(job_id) is None
    start_worker(concurrency=1)
    until(lambda: state.settled(job_id), 40, "done by the second worker")
    assert state.effects(job_id) == 1


@on_one_broker
@pytest.mark.usefixtures("no_redelivery")
def test_job_whose_outcome_cannot_be_recorded_returns_to_the_broker(
    start_worker: Callable[..., Worker], sender: Celery, state: State, postgres_url: str
) -> None:
    worker = start_worker(concurrency=1, harness_outage_hold=0.01)
    name = state.engine.url.database
    run_sql(postgres_url, f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false')
    try:
        disconnect = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"
        until(lambda: not run_sql(postgres_url, disconnect, name))
        sender.send_task("credit", task_id="held")
        until(lambda: worker.text().count("credit[held] received") > 1, 60, "the message is delivered again")
    finally:
        run_sql(postgres_url, f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true')
    until(lambda: state.settled("held"), 60)
    assert state.effects("held") == 1

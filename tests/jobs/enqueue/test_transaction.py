"""On real workers, an enqueued job runs exactly once if its transaction commits, despite crashes."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest
from kombu import Queue
from sqlalchemy import text

from harness.worker.sidecars.relay import build_relay
from tests.jobs.enqueue.conftest import Shop
from tests.rigs import forked
from tests.rigs.queues import messages
from tests.rigs.raw_messages import RawBroker
from tests.rigs.workers import ROOT, State, Worker, on_one_broker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")

JOBS = ["-I", "tests.jobs.enqueue.jobs"]
#: The relay's batch size, and the number of messages that the broker loses.
BATCH, LOST = 20, 60


@pytest.fixture
def worker(start_worker: Callable[..., Worker]) -> Worker:
    return start_worker(options=JOBS)


@pytest.fixture
def ids() -> Iterator[Callable[[str], str]]:
    mark = uuid4().hex[:8]
    return lambda name: f"{name}-{mark}"


def test_only_committed_unexpired_jobs_run(
    worker: Worker,
    shop: Shop,
    state: State,
    ids: Callable[[str], str],
    broker_url: str,
    tmp_path: Path,
) -> None:
    """The scenarios share one worker and run concurrently, because they mostly wait."""
    credit, enqueue = shop.credit, shop.harness.enqueue
    began = time.monotonic()
    with shop.begin() as session:
        enqueue(session, credit.s(points=2), job_id=ids("committed"))
        enqueue(session, credit, job_id=ids("invalid-free"), points=3)
        enqueue(session, credit.s(), job_id=ids("delayed"), delay=timedelta(seconds=3))
        enqueue(session, credit.s(), job_id=ids("expired"), delay=3, expires=1)
        enqueue(session, credit.s(), job_id=ids("in time"), expires=600)
    session = shop.session()
    enqueue(session, credit.s(points=2), job_id=ids("rolled back"))
    session.rollback()
    session.close()
    for when in ("before", "after"):
        command = [str(ROOT / "tests/jobs/enqueue/killed.py"), str(shop.state_url), ids(f"killed {when}"), when]
        assert forked.celery(command, os.environ, ROOT).returncode == -9
    with shop.begin() as session:
        enqueue(session, shop.first.s(), job_id=ids("chain"))
        enqueue(session, shop.first.s(fail=2), job_id=ids("chain of a job that fails"))
        enqueue(session, shop.first.s(die=str(tmp_path / "died")), job_id=ids("chain of a child that dies"))

    chains = [ids(f"chain{rest}") for rest in ("", " of a job that fails", " of a child that dies")]
    done = [ids(name) for name in ("committed", "invalid-free", "delayed", "in time", "killed after")]
    done += chains + [f"{chain}-next" for chain in chains]
    until(lambda: all(state.settled(job) for job in [*done, ids("expired")]), 60, "all are settled")
    assert time.monotonic() - began >= 2.5
    assert {job: (state.effects(job), state.fence(job)) for job in done} == dict.fromkeys(done, (1, "done"))
    assert state.letter(ids("expired")).reason == "expired"
    assert state.effects(ids("expired")) == 0
    for never in ("rolled back", "killed before"):
        assert (state.fence(ids(never)), state.inbox(ids(never))) == (None, None)
    until(lambda: messages(broker_url) == 0, 60, "the queue is empty")
    assert len(state.letters()) == 1


def test_job_both_enqueued_and_sent_has_one_effect(
    worker: Worker,
    shop: Shop,
    state: State,
    ids: Callable[[str], str],
    sender: object,
) -> None:
    """Also enqueue an ID again while its job is running, after it is done and with different arguments."""
    from celery import Celery

    from harness import ConflictingJob

    assert isinstance(sender, Celery)
    job = ids("both")
    with shop.begin() as session:
        shop.harness.enqueue(session, shop.credit.s(points=1), job_id=job)
        sender.send_task("credit", kwargs={"points": 1}, task_id=job)
    equivalent = ids("said otherwise, and failing once")
    with shop.begin() as session:
        shop.harness.enqueue(session, shop.first.s(fail=1), job_id=equivalent, delay=600)
    sender.send_task("first", args=("", 1), task_id=equivalent)
    until(lambda: state.settled(job) and state.settled(equivalent), 60)
    running_job = ids("at work")
    with state.block_handlers():
        with shop.begin() as session:
            shop.harness.enqueue(session, shop.slow.s(pause=0.0), job_id=running_job)
        until(state.running, 30, "the handler is running")
        with shop.begin() as session:
            session.execute(text("SET LOCAL lock_timeout = '10s'"))  # fails if enqueue waits for the handler
            assert shop.harness.enqueue(session, shop.slow.s(pause=0.0), job_id=running_job).state == "waiting"
    until(lambda: state.settled(running_job), 30)
    with shop.begin() as session:
        assert shop.harness.enqueue(session, shop.credit.s(points=1), job_id=job).state == "done"
        with pytest.raises(ConflictingJob, match="other arguments"):
            shop.harness.enqueue(session, shop.credit.s(points=2), job_id=job)
    assert (state.effects(job), state.effects(running_job), state.effects(equivalent)) == (1, 1, 1)
    assert (state.inbox(job), state.letters()) == (None, [])


def test_worker_runs_jobs_enqueued_from_sql(
    worker: Worker, shop: Shop, state: State, ids: Callable[[str], str]
) -> None:
    """A job with invalid arguments or a past expiry becomes a dead letter."""
    good, bad, late = ids("good"), ids("bad"), ids("late")
    sql = "SELECT * FROM core.enqueue('tests', 'credit', 'jobs', kwargs => CAST(:kwargs AS json), job_id => :id"
    state.sql(sql + ", tenant => 'acme', correlation_id => 'order 7')", kwargs='{"points": 4}', id=good)
    state.sql(sql + ")", kwargs='{"points": "many"}', id=bad)
    state.sql(sql + ", expires => now() - interval '1 s')", kwargs="{}", id=late)
    until(lambda: all(state.settled(job) for job in (good, bad, late)), 30)
    assert state.effects(good) == 1
    assert (state.letter(bad).reason, state.letter(late).reason) == ("invalid_payload", "expired")


@on_one_broker
def test_delay_in_a_handler_warns_once_without_send_on_commit(
    start_worker: Callable[..., Worker],
    shop: Shop,
    state: State,
    ids: Callable[[str], str],
) -> None:
    worker = start_worker(options=JOBS, harness_send_on_commit=False)
    jobs = [ids(f"dual {n}") for n in range(6)]
    with shop.begin() as session:
        for job in jobs:
            shop.harness.enqueue(session, shop.dual.s(), job_id=job)
    until(lambda: all(state.settled(job) for job in jobs), 30)
    warnings = re.findall(r".*jobs.py:\d+: DualWrite.*harness\.enqueue.*", worker.text())
    assert 1 <= len(warnings) <= worker.concurrency, worker.text()[-3000:]


@pytest.mark.parametrize("broker_url", [pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_messages_lost_by_broker_are_republished(
    start_worker: Callable[..., Worker], shop: Shop, state: State, broker_url: str
) -> None:
    """After the queue is purged, each job runs once when its lease expires."""
    shop.app.conf.broker_url = broker_url
    with shop.begin() as session:
        shop.harness.enqueue_many(session, [shop.credit.s() for _ in range(LOST)])
    relay = build_relay(shop.harness)
    relay.dispatcher.terms.lease, relay.batch = 8.0, BATCH
    raw_broker = RawBroker(broker_url)
    Queue("jobs", channel=raw_broker.channel, durable=True, routing_key="jobs").declare()
    for _ in range(LOST // BATCH):
        relay.step()
    relay.dispatcher.outlet.publish.close()
    assert messages(broker_url) == LOST
    assert {row.dispatches for row in shop.rows()} == {1}
    raw_broker.channel.queue_purge("jobs")
    raw_broker.close()
    # A long lease keeps the relay from republishing most of the jobs on a slow machine.
    start_worker(options=JOBS, worker_prefetch_multiplier=25, harness_lease=60.0, harness_relay_batch=BATCH)
    until(lambda: not state.sql("SELECT 1 FROM core.inbox LIMIT 1"), 120, "all have run")
    found = state.sql("SELECT state, count(*) FROM core.processed_jobs GROUP BY state")
    assert [tuple(row) for row in found] == [("done", LOST)]
    until(lambda: messages(broker_url) == 0, 60, "the queue is empty")

"""A second delivery of a job never takes the place of a run that has just failed."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from threading import Event
from types import SimpleNamespace

import pytest
from celery.worker import state as worker_state
from kombu import Message
from sqlalchemy import text

from harness import JobTask, Limit, Permanent, RetryLater
from harness.brokers.messages import HANDED_BACK, build_delivery
from harness.brokers.publisher import build_headers
from harness.db.errors import DatabaseUnavailable
from harness.delivery import protocol, waits
from harness.delivery.delivery_limit import count_delivery
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Stale
from harness.worker.request import JobRequest
from tests.delivery.running import DELIVERY, Killed, never, throw
from tests.rigs.workers import until
from tests.testing.conftest import app, harness

__all__ = ["app", "harness"]

COPY = replace(DELIVERY, is_copy=True)
WAITING = """SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'
    AND query_start < clock_timestamp() - interval '0.2 s'"""


@pytest.fixture(autouse=True)
def short_head_start(monkeypatch):
    """Most copies here have no message before them."""
    monkeypatch.setattr(waits, "HEAD_START", 0.05)


@pytest.fixture
def race(runner, place, monkeypatch):
    """Return a function that fails a run while a copy waits at its fence, and returns both outcomes."""
    monkeypatch.setattr(protocol, "RECORD_WAIT", 120.0)
    runner.timeouts = replace(runner.timeouts, fence_wait=120.0)

    def race(error, get_copy, first=DELIVERY, **options):
        copies = []

        def handler(session, job):
            copies.append(pool.submit(runner.run, never, get_copy(), **options))
            until(lambda: len(place.run(WAITING)), 120)
            runner.at("before verdict", lambda: time.sleep(0.2))  # the copy has every chance to come first
            raise error

        with ThreadPoolExecutor(1) as pool:
            return runner.run(handler, first, **options), copies[0].result()

    return race


@pytest.mark.parametrize("copy", [DELIVERY, replace(DELIVERY, redelivered=True)], ids=["sent twice", "redelivered"])
def test_copy_waits_for_the_retry(race, place, copy):
    first, second = race(RetryLater(3600), lambda: copy)
    assert (type(first), first.spends_attempt, second) == (Deferred, True, Stale())
    assert place.one("SELECT attempts FROM core.inbox WHERE available_at > now() + interval '50 min'") == 1


def test_copy_from_the_inbox_does_not_repeat_a_permanent_failure(race, runner, place):
    def get_copy():  # as one that has outwaited `fence_wait` comes back
        with place.database.begin() as session:
            place.store.inbox.add(session, DELIVERY.arrival)
        return runner.relay()

    first, second = race(Permanent("first"), get_copy)
    assert (type(first), first.failure.message, second) == (Dead, "first", Stale(dead=True))
    assert (place.one("SELECT count(*) FROM core.dead_letters"), place.run("SELECT FROM core.inbox")) == (1, [])


def test_second_dispatch_of_a_retry_waits_for_its_failure(race, runner):
    runner.run(lambda session, job: throw(RetryLater(0)))
    retry = runner.relay()
    first, second = race(RetryLater(3600), lambda: retry, retry)
    assert (first.attempt, second) == (2, Stale())


def test_copy_that_is_refused_a_slot_does_not_displace_the_failure(race, harness):
    @harness.job(shared=False, limits=[Limit("api", concurrency=1)])
    def pay(): ...

    first, second = race(Permanent("first"), lambda: DELIVERY, steps=pay.spec.steps)
    assert (type(first), second) == (Dead, Stale(dead=True))


def test_job_runs_if_the_first_run_records_nothing(runner, place, monkeypatch):
    monkeypatch.setattr(protocol, "RECORD_WAIT", 0.05)
    runner.timeouts, copies = replace(runner.timeouts, fence_wait=120.0), []

    def handler(session, job):
        copies.append(pool.submit(runner.run, never))
        until(lambda: len(place.run(WAITING)), 120)
        raise Killed

    with ThreadPoolExecutor(1) as pool, pytest.raises(Killed):
        runner.run(handler)
    assert (type(copies[0].result()), place.one("SELECT available_at <= now() FROM core.inbox")) == (Deferred, True)
    assert runner.run(delivery=runner.relay()) == Completed()


@pytest.mark.parametrize("kind", ["sent", "redelivered", "relayed"])
def test_deliveries_that_wait_for_each_other_leave_one_run(runner, monkeypatch, kind):
    monkeypatch.setattr(protocol, "RECORD_WAIT", 0.2)
    runner.timeouts = replace(runner.timeouts, fence_wait=120.0, max_deliveries=100)
    delivery = replace(COPY, redelivered=kind == "redelivered")
    if kind == "relayed":
        runner.run(lambda session, job: throw(RetryLater(0)))
        delivery = replace(runner.relay(), is_copy=True)
    runs = []

    def handler(session, job):
        runs.append(job.attempt)
        raise RetryLater(3600)

    with ThreadPoolExecutor(4) as pool:
        outcomes = [*pool.map(lambda _: runner.run(handler, delivery), range(4))]
    assert (runs, sorted(type(outcome).__name__ for outcome in outcomes)) == ([], ["Deferred", *["Stale"] * 3])
    assert runner.run(handler, runner.relay()).delay >= 3600
    assert runs == [2 if kind == "relayed" else 1]


def test_wait_for_another_delivery_keeps_the_count_of_crashes(runner, monkeypatch):
    monkeypatch.setattr(protocol, "RECORD_WAIT", 0.05)
    assert isinstance(runner.run(never, replace(COPY, redelivered=True)), Deferred)
    assert runner.run(lambda session, job: job.deliveries, runner.relay()).result == 2


@pytest.mark.parametrize("redelivered", [False, True])
def test_handler_still_sees_a_redelivery_after_the_wait(runner, place, monkeypatch, redelivered):
    monkeypatch.setattr(protocol, "RECORD_WAIT", 0.05)
    runner.run(never, replace(COPY, redelivered=redelivered))
    key = runner.relay().key
    with place.database.begin() as session:
        assert (HANDED_BACK in build_headers(place.store.inbox.find(session, key))) is redelivered


def test_wait_for_another_delivery_keeps_the_eta(runner, place, monkeypatch):
    monkeypatch.setattr(protocol, "RECORD_WAIT", 0.05)
    runner.run(never, replace(COPY, eta=datetime.now(UTC) + timedelta(hours=1)))
    assert place.one("SELECT available_at > now() + interval '50 min' FROM core.inbox")


@pytest.fixture
def pauses(runner, monkeypatch):
    """Return a list of functions. A waiting delivery calls the next one in place of each pause."""
    actions = []
    clock = SimpleNamespace(**vars(time) | {"sleep": lambda seconds: actions.pop(0)() if actions else None})
    monkeypatch.setattr(protocol, "time", clock)
    monkeypatch.setattr(protocol, "RECORD_WAIT", 0.19)
    runner.timeouts = replace(runner.timeouts, fence_wait=120.0)
    return actions


def test_copy_that_overtakes_a_long_run_waits_for_its_failure(runner, place, pauses):
    started, may_record, first = Event(), Event(), []

    def handler(session, job):
        started.set()
        until(lambda: len(place.run(WAITING)), 120)  # by now the copy has waited for longer than RECORD_WAIT
        runner.at("before verdict", lambda: may_record.wait(120))
        raise Permanent("first")

    with ThreadPoolExecutor(1) as pool:
        pauses.append(lambda: (first.append(pool.submit(runner.run, handler)), started.wait(120)))
        pauses.append(lambda: None)
        pauses.append(lambda: (may_record.set(), first[0].result()))
        second = runner.run(never, COPY)
        may_record.set()
    assert (type(first[0].result()), second) == (Dead, Stale(dead=True))


@pytest.mark.parametrize(
    ("name", "shadow", "is_copy"),
    [("credit", None, True), ("credit", "for Ada", True), ("credit", ["a"], True), ("debit", "credit", False)],
)
def test_worker_knows_a_copy_by_its_task_and_not_its_shadow(app, harness, monkeypatch, name, shadow, is_copy):
    def handler(): ...

    tasks = {each: app.task(name=each, base=JobTask, shared=False)(handler) for each in ("credit", "debit")}
    consumer = SimpleNamespace(queue_of=lambda message: "bank")

    def receive(name, shadow):
        headers = {"id": "1", "task": name, "shadow": shadow}
        message = Message("[[], {}, {}]", content_type="application/json", content_encoding="utf-8", headers=headers)
        return JobRequest(message, consumer=consumer, app=app, task=tasks[name])

    monkeypatch.setitem(worker_state.requests, "1", receive("credit", None))
    assert build_delivery(receive(name, shadow).exact_message(), "bank", f"bank/{name}").is_copy is is_copy


@pytest.mark.parametrize("point", ["before supersede", "before redelivery"])
def test_copy_that_waited_in_vain_yields_to_a_run_that_has_just_started(runner, place, pauses, point):
    started, may_record, first = Event(), Event(), []

    def handler(session, job):
        started.set()
        until(lambda: len(place.run(WAITING)), 120)
        runner.at("before verdict", lambda: may_record.wait(120))
        raise Permanent("first")

    def overtake():
        first.append(pool.submit(runner.run, handler))
        started.wait(120)
        pauses.append(lambda: (may_record.set(), first[0].result()))

    with ThreadPoolExecutor(1) as pool:
        runner.at(point, overtake)
        second = runner.run(never, replace(COPY, redelivered=point == "before redelivery"))
        may_record.set()
    assert (type(first[0].result()), second) == (Dead, Stale(dead=True))


def test_copy_does_not_mistake_the_count_of_another_for_an_outcome(runner, pauses):
    redelivered = replace(COPY, redelivered=True)
    pauses.append(lambda: count_delivery(runner.build_context(redelivered)))
    assert isinstance(runner.run(never, redelivered), Deferred)
    assert runner.run(lambda session, job: job.attempt, runner.relay()).result == 1


def test_delivery_finds_its_unconfirmed_claim_after_a_wait(runner, place):
    def lose_confirmation():
        other.execute(text("UPDATE core.processed_jobs SET processed_at = now()"))
        runner.at("before yield_fence", other.rollback)
        raise DatabaseUnavailable("the connection broke")

    with place.database.engine.connect() as other:
        runner.at("claim committed", lose_confirmation)
        assert runner.run(lambda session, job: "ran", atomic=False).result == "ran"
        assert not other.in_transaction(), "it must have waited"


def test_copy_leaves_a_run_that_reaches_its_checkpoints(runner, place, pauses):
    def crash(session, job):
        job.checkpoint((job.state or 0) + 1)
        raise Killed

    def advance():
        with pytest.raises(Killed):
            runner.run(crash, running)

    runner.run(lambda session, job: throw(RetryLater(0)))
    running = runner.relay()
    pauses.append(advance)
    assert isinstance(runner.run(never, replace(running, is_copy=True)), Deferred)
    assert runner.run(lambda session, job: job.state, running).result == 1


@pytest.mark.parametrize("fails", [False, True])
def test_copy_that_starts_first_leaves_the_fence_to_the_original(runner, monkeypatch, fails):
    monkeypatch.setattr(waits, "HEAD_START", 120.0)
    runner.timeouts = replace(runner.timeouts, fence_wait=120.0)
    has_begun, has_ended = Event(), Event()
    take_ownership = protocol.take_ownership

    def take_and_stall(context, *args, **kwargs):  # as a process that loses its CPU while it holds the fence
        held = take_ownership(context, *args, **kwargs)
        has_begun.set()
        assert has_ended.wait(30)
        return held

    monkeypatch.setattr(protocol, "take_ownership", take_and_stall)
    runner.at("head_start committed", has_begun.set)
    with ThreadPoolExecutor(1) as pool:
        copy = pool.submit(runner.run, never, COPY)
        assert has_begun.wait(120)
        first = runner.run(lambda session, job: throw(Permanent("first")) if fails else None)
        has_ended.set()
    assert (type(first), type(copy.result())) == ((Dead, Stale) if fails else (Completed, Duplicate))


def test_dead_letter_keeps_the_message_as_it_was_first_sent(runner, place):
    runner.run(lambda session, job: throw(RetryLater(0)))
    retry = runner.relay()
    relayed = replace(retry.arrival, message=replace(retry.arrival.message, headers={"retries": 1}))
    dead = runner.run(lambda session, job: throw(Permanent("no")), replace(retry, arrival=relayed))
    assert place.letter(dead.dead_letter_id).message == DELIVERY.arrival.message

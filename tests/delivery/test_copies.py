"""A second delivery of a job never takes the place of a run that has just failed."""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from harness import Limit, Permanent, RetryLater
from harness.core.outcome import Completed, Dead, Deferred, Stale
from harness.delivery import protocol
from tests.delivery.running import DELIVERY, Killed, never, throw
from tests.rigs.workers import until
from tests.testing.conftest import app, harness

__all__ = ["app", "harness"]

WAITING = """SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'
    AND query_start < clock_timestamp() - interval '0.2 s'"""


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


def test_copy_runs_if_the_first_run_records_nothing(runner, place, monkeypatch):
    monkeypatch.setattr(protocol, "RECORD_WAIT", 0.05)
    runner.timeouts, copies = replace(runner.timeouts, fence_wait=120.0), []

    def handler(session, job):
        copies.append(pool.submit(runner.run))
        until(lambda: len(place.run(WAITING)), 120)
        raise Killed

    with ThreadPoolExecutor(1) as pool, pytest.raises(Killed):
        runner.run(handler)
    assert copies[0].result() == Completed()

"""After a crash, the broker's redelivery and the relay's message can arrive together."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Event
from types import SimpleNamespace

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from harness.delivery import waits
from harness.delivery.context import HandlerCall
from harness.delivery.executor import Executor
from harness.delivery.types import Delivery
from harness.failures.failure import Reason
from harness.outcomes.outcome import Completed, Duplicate, Stale
from tests.delivery.running import Killed, deliver, never, spec_for, throw, write
from tests.rigs.dead_letters import arrival


def crash(runner, job_id, times):
    """Lose the first `times` deliveries of a job, and return its next one."""
    for number in range(times):
        delivery = Delivery(arrival(job_id), redelivered=number > 0)
        with pytest.raises(Killed):
            runner.run(lambda session, job: throw(Killed()), delivery)
    return delivery


NO_PAUSE = pytest.mark.xfail(strict=True, raises=AssertionError, reason="A short time limit leaves no room to pause")


@pytest.mark.parametrize("limit", [None, pytest.param(5.0, marks=NO_PAUSE)])
def test_second_message_lets_the_last_delivery_run(runner, monkeypatch, limit):
    delivery = crash(runner, "healthy", runner.timeouts.max_deliveries - 1)
    may_start, has_ended, second = Event(), Event(), []

    def pause(seconds):
        may_start.set()
        assert has_ended.wait(120)

    def overtake():
        executor = Executor(runner.build_context(delivery), HandlerCall((), {}, never, time_limit=limit))
        second.append(pool.submit(executor.run))
        second[0].add_done_callback(lambda _: may_start.set())
        assert may_start.wait(120)

    monkeypatch.setattr(waits, "time", SimpleNamespace(sleep=pause))
    runner.at("before work", overtake)
    with ThreadPoolExecutor(1) as pool:
        first = runner.run(lambda session, job: write(session), delivery)
        has_ended.set()
    assert (first, type(second[0].result()), runner.read_notes()) == (Completed(), Duplicate, ["ran"])


BOTH_COUNT = pytest.mark.xfail(strict=True, raises=AssertionError, reason="Each message is counted before it runs")


@pytest.mark.parametrize("messages", [1, pytest.param(2, marks=BOTH_COUNT)])
def test_one_crash_uses_one_delivery(runner, messages):
    def kill(*_):
        raise Killed

    delivery = crash(runner, "healthy", runner.timeouts.max_deliveries - 2)
    if messages == 2:
        runner.at("before work", lambda: runner.run(kill, delivery))
    with pytest.raises(Killed):
        runner.run(kill, delivery)
    assert runner.run(delivery=delivery) == Completed()


def test_suspect_that_is_told_to_wait_does_not_start_from_another_message(runner):
    crash(runner, "neighbour", 3)
    delivery = crash(runner, "killer", runner.timeouts.max_deliveries - 2)
    second = []
    runner.at("before work", lambda: second.append(runner.run(never, delivery)))
    assert runner.run(never, delivery) == Stale()
    assert second[0].failure.error_type == "LastDelivery"
    assert runner.run(delivery=replace(delivery, arrival=arrival("neighbour"))) == Completed()
    assert runner.run(delivery=runner.relay()) == Completed()


@pytest.mark.parametrize(("limit", "expected"), [(1.0, []), (300.0, [2.0])])
def test_time_limits_do_not_prevent_the_dead_letter(runner, place, monkeypatch, limit, expected):
    delivery = crash(runner, "killer", runner.timeouts.max_deliveries)
    pauses = []

    def pause(seconds):
        pauses.append(seconds)
        raise SoftTimeLimitExceeded

    monkeypatch.setattr(waits, "time", SimpleNamespace(sleep=pause))
    spec = spec_for(delivery)
    dead = deliver(place.database, place.store, delivery, spec, (), {}, never, runner.timeouts, time_limit=limit)
    assert (dead.reason, pauses) == (Reason.crashed, expected)

"""A message that is delivered again can neither run its job forever nor cut a backoff short."""

from dataclasses import replace

import pytest

from harness.failures.failure import Reason
from harness.outcomes.outcome import Dead, Stale
from tests.delivery.running import DELIVERY, Killed, never, throw


def test_job_that_is_killed_on_every_delivery_becomes_a_dead_letter(runner):
    delivery = DELIVERY
    for _ in range(runner.timeouts.max_deliveries):
        with pytest.raises(Killed):
            runner.run(lambda session, job: throw(Killed()), delivery)
        delivery = replace(DELIVERY, redelivered=True)
    outcome = runner.run(never, delivery)
    assert isinstance(outcome, Dead)
    assert outcome.reason is Reason.crashed


def test_second_copy_of_a_failed_retry_is_stale(runner):
    def fail(session, job):
        raise ConnectionError("the bank is down")

    runner.run(fail)
    retry = runner.relay()
    runner.run(fail, retry)
    assert isinstance(runner.run(never, retry), Stale)

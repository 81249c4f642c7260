"""The `delays` and `steady_jitter` helpers."""

import pytest
import tenacity

from harness import Harness, Job, NotReady, Permanent, Policy, RetryLater, backoff
from harness.testing.clock import delays, steady_jitter
from tests.testing.bank import register_jobs


def test_delays_of_a_policy() -> None:
    drawn = delays(Policy())
    assert [30 <= drawn[0] <= 60, 60 <= drawn[1] <= 120, 120 <= drawn[2] <= 240, 240 <= drawn[3] <= 480] == [True] * 4
    assert len(drawn) == 4
    assert delays(Policy()) != drawn
    assert delays(Policy(), Permanent("no")) == []
    assert delays(Policy(), RetryLater(7)) == [7] * 4
    # The last wait ends at the deadline, unless that is less than a second away.
    assert 900 <= sum(delays(Policy(not_ready_deadline=900), NotReady("no"))) <= 901
    endless = Policy(stop=tenacity.stop_never, reason="tests")
    assert len(delays(endless)) == 100
    assert len(delays(endless, most=3)) == 3


def test_delays_of_a_job_and_its_queue(harness: Harness, database: str) -> None:
    job = register_jobs(harness).credit
    with steady_jitter(0):
        assert delays(job) == [10]
    slow = Policy(wait=backoff(base=100, cap=1000), reason="tests")
    policies = harness.settings.model_copy(update={"policies": {"slow": slow}})
    harness.__dict__["settings"] = policies
    job.__dict__.pop("spec", None)
    with steady_jitter(0):
        assert delays(job, queue="slow") == [100, 200, 400, 500]
        assert delays(job) == [10]


def test_steady_jitter() -> None:
    waits = {
        backoff(base=10, cap=100): (10, 20),
        tenacity.wait_random(1, 3): (1, 3),
        tenacity.wait_random_exponential(multiplier=8): (0, 8),
        tenacity.wait_fixed(5) + tenacity.wait_random(0, 2): (5, 7),
    }
    for wait, (low, high) in waits.items():
        policy = Policy(wait=wait, reason="tests")
        for at, expected in ((0, low), (1, high), (0.5, (low + high) / 2)):
            with steady_jitter(at):
                assert delays(policy)[0] == pytest.approx(expected), wait
    with pytest.raises(ValueError, match="from 0"), steady_jitter(2):
        pass


def test_drain_returns_while_a_dead_letter_blocks_a_key(harness, harness_jobs, harness_session):
    @harness.job(shared=False, on_dead="block", retry=())
    def step(job: Job, number: int) -> int:
        return number // (number + (job.replay_of is not None) - 1)

    for number, key in ((1, "blocked"), (2, "blocked"), (3, "free")):
        harness.enqueue(harness_session, step, number, job_id=str(number), ordering_key=key)
    assert [ran.job_id for ran in harness_jobs.drain()] == ["1", "3"]
    assert [ran.job_id for ran in harness_jobs.replay(step)] == ["1", "2"]

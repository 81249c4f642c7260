"""Failed assertions list the actual messages and jobs."""

from pathlib import Path
from typing import Any

import pytest

from harness import Harness
from harness.testing.clock import steady_jitter
from harness.testing.failpoints import POINTS
from harness.testing.jobs import Jobs
from tests.testing.bank import register_jobs


@pytest.fixture
def bank(harness: Harness) -> Any:
    return register_jobs(harness)


def test_assert_enqueued_lists_sent_messages(harness_jobs: Jobs, bank: Any) -> None:
    with pytest.raises(AssertionError) as raised:
        harness_jobs.assert_enqueued(bank.credit)
    assert str(raised.value) == "credit was not sent. Sent messages: none."
    bank.credit.apply_async(kwargs={"points": 5}, task_id="order-1")
    bank.plain.apply_async((1,), task_id="other", queue="slow")
    with pytest.raises(AssertionError) as raised:
        harness_jobs.assert_enqueued(bank.credit, kwargs={"points": 6}, queue="bank")
    assert str(raised.value) == (
        "credit with kwargs={'points': 6}, queue='bank' was not sent. Sent messages:\n"
        "  credit(points=5) as 'order-1' to queue 'bank'\n"
        "  plain(1) as 'other' to queue 'slow'"
    )
    with pytest.raises(AssertionError, match=r"^credit was sent once, not 2 times\. Sent messages:"):
        harness_jobs.assert_enqueued(bank.credit, times=2)
    with pytest.raises(AssertionError, match=r"^any job was sent\. Sent messages:\n  credit"):
        harness_jobs.assert_not_enqueued()
    harness_jobs.assert_enqueued(bank.fails, times=0)
    harness_jobs.assert_not_enqueued(bank.fails)


def test_assert_deferred_and_assert_dead_list_stored_jobs(harness_jobs: Jobs, bank: Any, harness: Harness) -> None:
    service = harness.settings.service
    with pytest.raises(AssertionError) as raised:
        harness_jobs.assert_dead(bank.fails, reason="exhausted")
    assert str(raised.value) == "fails with reason='exhausted' is not a dead letter. Stored jobs: none."
    with steady_jitter(0):
        harness_jobs.run(bank.fails, job_id="b")
    harness_jobs.run(bank.credit, job_id="a")
    harness_jobs.run(bank.credit, job_id="c", points=-1)
    letter = harness_jobs.assert_dead(job_id="c")
    rows = (
        f"\n  'a' of {service}/credit: done"
        f"\n  'b' of {service}/fails: deferred, due in 10.0 s, 1 attempt used, last error ValueError: try 1 failed"
        f"\n  'c' of {service}/credit: dead (invalid_payload) after 1 attempt, last error {letter.error_type}: "
    )
    for call, text in (
        (lambda: harness_jobs.assert_dead(bank.fails, error=ValueError), "fails with error=ValueError is not a dead"),
        (
            lambda: harness_jobs.assert_deferred(bank.fails, delay=11),
            "fails with delay=11 is not deferred. Stored jobs:",
        ),
        (lambda: harness_jobs.assert_deferred(bank.fails, error=KeyError), "with error=KeyError is not deferred"),
        (lambda: harness_jobs.assert_deferred("credit"), "credit is not deferred"),
        (lambda: harness_jobs.assert_done(job_id="c"), "any job with job_id='c' is not done"),
    ):
        with pytest.raises(AssertionError) as raised:
            call()
        assert text in str(raised.value)
        assert rows in str(raised.value)


def test_documented_fail_points_exist() -> None:
    page = (Path(__file__).parents[2] / "docs" / "howto" / "testing.md").read_text()
    rows = page.partition("| Point | Where |")[2].partition("\n\n")[0].splitlines()[2:]
    documented = {name.strip(" `") for row in rows for name in row.split("|")[1].split(",")}
    assert "before_commit" in documented
    assert documented <= POINTS.keys()

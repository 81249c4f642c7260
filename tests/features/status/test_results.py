"""A job's stored result reads back as it was returned."""

from datetime import UTC, datetime
from decimal import Decimal

import pytest

from harness.canvas.step import decode_result
from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "harness", "harness_app", "harness_database_url"]
INVOICE = {"__type__": "Invoice", "__value__": 7}


@pytest.mark.parametrize(
    "result",
    [
        INVOICE,
        {"__type__": "decimal", "__value__": "1.5"},
        {"__type__": "harness.literal", "__value__": [1, 2]},
        {"__type__": [INVOICE], "__value__": INVOICE},
        [INVOICE, Decimal("1.5"), datetime(2030, 1, 1, tzinfo=UTC)],
    ],
)
def test_result_that_looks_like_a_kombu_marker_survives(harness, harness_jobs, result):
    @harness.job(name="returns", status=True, shared=False)
    def returns():
        return result

    harness_jobs.run(returns, job_id="a")
    assert harness.status("a").result == result
    assert [returns.apply(task_id="b").get() for _ in range(2)] == [result, result]


def test_marker_that_an_earlier_release_stored_unescaped_is_read():
    assert decode_result(b'{"__type__": "Invoice", "__value__": 7}') == INVOICE

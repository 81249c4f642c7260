"""Errors for mistaken `enqueue` calls name the mistake and suggest a fix."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from harness import InvalidPayload, UsageError
from tests.jobs.enqueue.conftest import Shop


@pytest.fixture
def shop(database: str) -> Iterator[Shop]:
    made = Shop(database)
    yield made
    assert made.rows() == [], "nothing is written"
    made.engine.dispose()
    made.harness.close()


def test_misspelt_option_gets_a_suggestion(shop: Shop) -> None:
    loose: Any = shop.harness.enqueue
    with shop.begin() as session:
        with pytest.raises(UsageError, match=r"^jobid=: not an enqueue option\. Did you mean job_id="):
            loose(session, shop.credit.s(points=1), jobid="x")
        with pytest.raises(UsageError, match=r"^points=, 7: not an enqueue option\. A signature has"):
            loose(session, shop.credit.s(points=1), 7, points=1)
        with pytest.raises(UsageError, match=r"jobid= is not a parameter of credit .* Did you mean job_id="):
            loose(session, shop.credit, points=1, jobid="x")
        with pytest.raises(UsageError, match=r"orderingkey= .* Did you mean ordering_key="):
            loose(session, shop.credit, points=1, orderingkey="x")
        with pytest.raises(UsageError, match=r"^jobid="):  # always the first misspelt option
            loose(session, shop.credit, jobid="x", tennant="y", orderingkey="z", prioritty=1, dellay=2)
        with pytest.raises(InvalidPayload, match="colour"):
            loose(session, shop.credit, points=1, colour="x")


def test_job_name_string_is_rejected(shop: Shop) -> None:
    loose: Any = shop.harness.enqueue
    with shop.begin() as session:
        with pytest.raises(UsageError, match=r"^'credit' is the name of a job\. Give the job itself"):
            loose(session, "credit", 1)
        with pytest.raises(UsageError, match=r"^'nobody' is a string\. Give the job itself"):
            loose(session, "nobody", 1)

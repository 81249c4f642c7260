"""A handler must get what validating the sent dictionary once gives."""

from contextlib import closing
from datetime import date

import pytest

from tests.jobs.payloads.editing_app import build
from tests.rigs.workers import ForkedWorker, until

edits_add_up = pytest.mark.xfail(strict=True, raises=AssertionError, reason="the sender validates the same dictionary")


class EditingWorker(ForkedWorker):
    app = "tests.jobs.payloads.editing_app"


@pytest.fixture
def harness(redis_url, database, state, tmp_path):
    worker = EditingWorker(redis_url, database, tmp_path / "worker.log", environment={"EDITING_WORKER": "1"}).start()
    with closing(build(redis_url, database)) as harness, harness.app:
        yield harness
    worker.end()


@pytest.mark.parametrize("task", [pytest.param("in place", marks=edits_add_up), "on a copy"])
def test_validator_converts_a_sent_dictionary_once(harness, state, task):
    job = harness.app.tasks[task]
    for day in ("2027-01-02", date(2027, 1, 2)):
        job.delay({"amount": 5, "full_name": "Shop", "day": day})
        with harness.database.begin() as session:
            harness.enqueue(session, job, {"amount": 5, "full_name": "Shop", "day": day})
    until(lambda: len(state.sql("SELECT FROM ledger")) == 4, 60)
    assert state.sql("SELECT DISTINCT note FROM ledger") == [("500 Shop",)]

"""A real worker runs edited, redirected and bulk-replayed dead letters."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import Celery
from pydantic import PositiveInt
from sqlalchemy.orm import Session

from harness import Harness, Job
from harness.maintenance.replay import replay
from harness.ops.letters.bulk import confirm
from harness.ops.letters.bulk_queries import ActState, BulkQueries, BulkRequest
from harness.ops.letters.edit import edit
from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")


@pytest.fixture
def console(database: str) -> Iterator[Harness]:
    """The console's harness, which has the jobs but no broker."""
    harness = Harness(Celery("tests", broker="memory://", set_as_current=False), database_url=database, sentry=False)

    @harness.job(name="credit", shared=False)
    def credit(session: Session, job: Job, points: PositiveInt = 1, pause: float = 0.0) -> int: ...  # type: ignore[empty-body]

    yield harness
    harness.close()


@pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)
def test_worker_runs_edited_redirected_and_bulk_replays(
    start_worker: Callable[..., Worker], state: State, sender: Celery, console: Harness, tmp_path: Path
) -> None:
    start_worker(harness_watch="worker")
    sender.send_task("credit", task_id="typo", kwargs={"points": "many"})
    sender.send_task("permanent", task_id="renamed")
    names = [f"late-{number}" for number in range(6)]
    for name in names:
        sender.send_task("last_try", task_id=name, kwargs={"switch": str(tmp_path / name)})
    until(lambda: len(state.letters()) == 8, 60, "all are dead")

    new = edit(console, state.letter("typo").id, {"points": 5}, "kim", "a typo")
    until(lambda: state.effects(new) == 1, 60, "the edited job runs")
    assert state.sql("SELECT note FROM ledger WHERE job_id = :id", id=new)[0].note == "5"
    assert (state.fence("typo"), state.effects("typo")) == ("dead", 0)

    to = console.destination("credit", None)
    letter = state.letter("renamed").id
    replay(console.database, console.store, "tests", letter, "kim", console.events, to=to)
    until(lambda: state.effects("renamed") == 1, 60, "the job runs as another task")
    until(lambda: state.letter("renamed") is None, 30, "its dead letter is closed")

    letters = [(state.letter(name).id, 0) for name in names]
    act = confirm(console.database, console.store, "tests", "kim", BulkRequest("replay", rate=20.0), letters, seen=6)

    def settled() -> bool:
        with console.database.begin() as session:
            [found] = console.store.get(BulkQueries).find(session, "tests", act_id=act)
        return found.settled_at is not None and (found.state, found.succeeded) == (ActState.done, 6)

    until(settled, 90, "the watch process has replayed all, and knows that they succeeded")
    assert [state.effects(name) for name in names] == [1] * 6

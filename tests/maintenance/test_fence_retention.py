"""A job's `remember` option is stored in its rows, so any app can prune them correctly."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery

from harness import Harness
from harness.ops.periodic.actions import run_prune
from tests.rigs.workers import State, Worker, on_one_broker, until

pytestmark = pytest.mark.usefixtures("odd_jobs")


def prune_from_other_app(database: str) -> None:
    """Prune from an app that has none of the jobs registered."""
    stranger = Harness(Celery("stranger", set_as_current=False), service="tests", database_url=database)
    run_prune(stranger)
    stranger.close()


@on_one_broker
def test_pruning_honours_remember_option(
    start_worker: Callable[..., Worker], sender: Celery, state: State, database: str
) -> None:
    worker = start_worker()
    jobs = {"event-1": "for_ever", "event-2": "for_ever", "event-3": "for_a_month", "event-4": "credit"}

    def send(job_id: str, task: str, days: float = 0.0) -> None:
        sent_at = (datetime.now(UTC) - timedelta(days=days)).isoformat()
        kwargs = {"good": 2} if job_id == "event-2" else {}  # fails once, and waits in the inbox
        link = sender.signature("credit", kwargs={"points": 77}, immutable=True) if job_id == "event-1" else None
        headers = {"harness_sent_at": sent_at}
        sender.send_task(task, kwargs=kwargs, task_id=job_id, headers=headers, link=link)

    def after(days: int) -> set[str]:
        """Advance time, prune, resend all jobs and return those that ran again."""
        state.sql("UPDATE core.processed_jobs SET processed_at = now() - :days * interval '1 day'", days=days)
        before = {job_id: state.effects(job_id) for job_id in jobs}
        seen = worker.text()
        prune_from_other_app(database)
        for job_id, task in jobs.items():
            send(job_id, task)
        for job_id in jobs:
            until(
                lambda job_id=job_id: (
                    state.effects(job_id) > before[job_id]
                    or worker.text().count(f"duplicate job_id={job_id}") > seen.count(f"duplicate job_id={job_id}")
                ),
                60,
                job_id,
            )
        return {job_id for job_id in jobs if state.effects(job_id) > before[job_id]}

    for job_id, task in jobs.items():
        send(job_id, task)
    for job_id in jobs:
        until(lambda job_id=job_id: state.settled(job_id), 60, job_id)
    assert [state.effects(job_id) for job_id in jobs] == [1, 1, 1, 1]
    assert after(8) == {"event-4"}
    assert after(400) == {"event-3", "event-4"}

    # A message older than the default retention can be recognised as new only if its fence would still exist.
    for job_id, task, days in (("late-1", "for_ever", 400), ("late-2", "for_a_month", 20), ("late-3", "credit", 20)):
        send(job_id, task, days)
        until(lambda job_id=job_id: state.settled(job_id), 60, job_id)
    send("late-4", "for_a_month", 30)
    until(lambda: state.settled("late-4"), 60, "late-4")
    assert [state.effects(f"late-{n}") for n in (1, 2, 3, 4)] == [1, 1, 0, 0]

    # Callbacks run once even if their fences expire before the job's. A redelivery of the original message is the
    # undetectable exception.
    assert {letter.job_id: letter.reason for letter in state.letters()} == {"late-3": "too_old", "late-4": "too_old"}
    send("event-1", "for_ever", 500)
    until(lambda: len(state.letters()) == 3, 60, "the dead letter of its link")
    assert [(letter.task, letter.reason) for letter in state.letters()][2:] == [("credit", "too_old")]
    linked = state.sql("SELECT count(*) FROM ledger WHERE note = '77'")
    assert linked == [(1,)]

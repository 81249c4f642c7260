"""Chords with django-celery-results, whose backend counts outcomes instead of members."""

from pathlib import Path

import pytest
from celery import Celery

from tests.canvas.django_results_worker import DjangoResultsWorker
from tests.canvas.helpers import cancel_with_late_notice, replay
from tests.rigs.workers import State, on_one_broker, until


@pytest.mark.slow
@on_one_broker
def test_chord_completes_if_a_member_is_replayed_while_another_runs(
    broker_url: str, database: str, sender: Celery, state: State, tmp_path: Path
) -> None:
    fixed, released = tmp_path / "fixed", tmp_path / "released"
    worker = DjangoResultsWorker(broker_url, database, tmp_path / "worker.log").start()
    try:
        sender.send_task("start", [str(fixed), str(released)])
        until(lambda: state.sql("SELECT FROM django_celery_results_chordcounter WHERE count = 1"), 60, "the failure")
        fixed.touch()
        replay(database, "replayed", state)
        until(lambda: state.fence("replayed") == "done" and state.settled("replayed"), 60, "the replay")
        released.touch()
        until(lambda: state.effects("body"), 30, "the chord's body")
        assert state.sql("SELECT note FROM ledger") == [("3",)]
    finally:
        worker.end()


@pytest.mark.slow
@on_one_broker
def test_cancelled_member_fails_its_chord_even_if_its_replay_overtakes_the_notice(
    broker_url: str, database: str, sender: Celery, state: State, tmp_path: Path
) -> None:
    body = "SELECT status FROM django_celery_results_taskresult WHERE task_id = 'body' AND status <> 'PENDING'"
    worker = DjangoResultsWorker(broker_url, database, tmp_path / "worker.log").start()
    try:
        sender.send_task("start", [str(tmp_path), str(tmp_path), 3600])
        cancel_with_late_notice(database, "replayed", state)
        replay(database, "replayed", state)
        assert until(lambda: state.sql(body), 60, "the chord's outcome") == [("FAILURE",)]
        assert (state.fence("replayed"), state.fence("body")) == ("done", None)
    finally:
        worker.end()

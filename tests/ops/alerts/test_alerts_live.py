"""A real worker's dead letter reaches a webhook, and its replay closes the alert."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest
from celery import Celery

from harness.db.database import Database
from harness.maintenance.replay import replay
from harness.outcomes.outcome import Events
from harness.store.store import Store
from tests.campaigns.watch.alerts import campaign
from tests.rigs.alert_receivers import Receiver
from tests.rigs.workers import State, Worker, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_redelivery")]


@pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)
def test_dead_letter_opens_an_alert_and_replay_closes_it(
    start_worker: Callable[..., Worker], sender: Celery, state: State, database: str, tmp_path: Path
) -> None:
    with Receiver() as hook:

        def was_notified(event: str) -> bool:
            return any(request.json["type"] == event for request in hook.requests)

        start_worker(concurrency=1, harness_watch="worker", harness_alerts=[{"type": "webhook", "url": hook.url}])
        until(lambda: state.sql("SELECT 1 FROM core.presence WHERE role = 'watch'"), 60, "the watch process")
        sender.send_task("last_try", kwargs={"switch": str(tmp_path / "switch")}, task_id="order-1", queue="jobs")
        [letter] = until(state.letters, 30, "the dead letter")
        until(lambda: was_notified("alert.opened"), 30, "the alert")
        seconds = time.time() - letter.created_at.timestamp()
        print(f"alert after {seconds:.1f} s")
        assert hook.requests[0].json["data"]["title"].startswith("last_try: 1 dead letter, ValueError")
        own = Database(database)
        replay(own, Store.of("core"), "tests", letter.id, "ann", Events())
        own.dispose()
        until(lambda: was_notified("alert.closed"), 30, "the end of the alert")
        assert len(hook.requests) == 2


@pytest.mark.process
def test_short_campaign(database: str) -> None:
    """A short sample of the watch-e2e campaign."""
    result = campaign(database, seconds=4, seed=7)
    assert result.is_good, result

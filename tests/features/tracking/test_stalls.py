"""A worker that was presumed lost returns while its task still runs, and perhaps while an operator acts on it."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from harness import Harness
from harness.core.errors import DeadLetterClosed
from harness.maintenance.replay import replay
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from tests.features.tracking.shop import Shop
from tests.rigs.freezing import frozen_after_update
from tests.rigs.workers import until

pytestmark = pytest.mark.slow
SETTINGS = {"harness_track_timeout": 2}
BLOCKED = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as made:
        yield made


@pytest.fixture
def review(shop):
    harness = Harness(shop.client, database_url=shop.database, sentry=False, service="shop")
    yield Admin(harness, Identity.superuser("ann")).review
    harness.close()


def stall(shop, *task_ids):
    """Start tasks, and freeze their worker until a second one has presumed them lost. Return the first."""
    worker = shop.start(**SETTINGS)
    for task_id in task_ids:
        shop.send(task_id, "wait", "write")
    until(lambda: shop.running() == set(task_ids) and all(map(shop.calls, task_ids)))
    shop.start(**SETTINGS)
    os.killpg(worker.process.pid, signal.SIGSTOP)
    for task_id in task_ids:
        shop.dead_letter(task_id)
    return worker


def read_letters(shop):
    return [(each.job_id, each.status, each.resolved_at is None) for each in shop.state.letters()]


def test_kill_straight_after_recovery_leaves_a_dead_letter_that_can_be_replayed(shop):
    worker = stall(shop, "order")
    first = shop.dead_letter("order")
    records = """SELECT (SELECT count(*) FROM core.tracked_runs) AS runs,
        (SELECT count(*) FROM core.dead_letters WHERE resolved_at IS NULL) AS letters"""

    def is_restored():
        [row] = shop.state.sql(records)
        assert row.runs + row.letters == 1
        return row.runs

    os.killpg(worker.process.pid, signal.SIGCONT)
    until(is_restored)
    worker.kill()
    second = shop.dead_letter("order")
    assert second.id != first.id
    assert (second.error_type, second.body, second.headers) == ("WorkerVanished", first.body, first.headers)

    shop.release("order")
    result = shop.command("dead-letters", "replay", second.id)
    assert (result.returncode, "may only be stalled" in result.stderr) == (0, True)
    until(lambda: shop.state.effects("order") == 1)


def test_kill_during_recovery_keeps_the_dead_letter(shop):
    worker = stall(shop, "order")
    with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
        blocker.execute(text("SELECT FROM core.dead_letters FOR UPDATE"))
        os.killpg(worker.process.pid, signal.SIGCONT)
        until(lambda: shop.state.sql(f"{BLOCKED} AND query LIKE 'UPDATE core.dead_letters%'"))
        worker.kill()
    shop.state.sql("DO $$ BEGIN LOCK core.tracked_runs; END $$")  # waits for the end of the worker's transaction
    assert (read_letters(shop), shop.running()) == ([("order", "pending_review", True)], set())


@pytest.mark.parametrize(("action", "status"), [("replay", "replayed"), ("discard", "discarded")])
def test_operator_who_holds_the_fence_first_keeps_the_decision(shop, review, action, status):
    worker = stall(shop, "order")
    [(run_id,)] = shop.state.sql("SELECT failures -> 0 ->> 'run' FROM core.dead_letters")

    def thaw(*_):
        os.killpg(worker.process.pid, signal.SIGCONT)
        until(lambda: shop.state.sql(f"{BLOCKED} AND query LIKE '%core.processed_jobs%'"))

    getattr(review, action)(shop.dead_letter("order").id, "lost", then=thaw)

    rowless = """SELECT FROM core.workers, jsonb_array_elements(status -> 'running') task
        WHERE status ->> 'name' = :name AND task -> 'has_row' IS NULL
        AND seen_at > (SELECT reviewed_at FROM core.dead_letters)"""
    until(lambda: shop.state.sql(rowless, name=shop.state.letters()[0].failures[0]["worker"]), 60)
    assert not shop.state.sql("SELECT FROM core.tracked_runs WHERE id = :id", id=run_id)
    shop.release("order")
    until(lambda: shop.state.effects("order") == 1 + (action == "replay") and not shop.running())
    until(lambda: read_letters(shop) == [("order", status, False)])
    assert not shop.state.sql("SELECT FROM core.audit_log WHERE reason LIKE 'The worker%'")


def test_operator_who_comes_second_is_refused(shop, review):
    worker = stall(shop, "order")
    letter_id = shop.dead_letter("order").id
    with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
        blocker.execute(text("SELECT FROM core.dead_letters FOR UPDATE"))
        os.killpg(worker.process.pid, signal.SIGCONT)
        until(lambda: shop.state.sql(f"{BLOCKED} AND query LIKE 'UPDATE core.dead_letters%'"))
        os.killpg(worker.process.pid, signal.SIGSTOP)
    with ThreadPoolExecutor(1) as pool:
        where = (review.scope.database, review.store, review.service, letter_id, "ann", review.harness.events)
        replaying = pool.submit(replay, *where, wait_ms=60_000)
        until(lambda: shop.state.sql(f"{BLOCKED} AND query LIKE '%core.processed_jobs%'"))
        os.killpg(worker.process.pid, signal.SIGCONT)
        with pytest.raises(DeadLetterClosed, match="withdrawn"):
            replaying.result()
    assert shop.running() == {"order"}
    shop.release("order")
    until(lambda: shop.state.effects("order") and not shop.running())
    assert shop.calls("order") == 1


def test_returning_worker_does_not_withdraw_the_loss_of_its_replay(shop):
    worker = stall(shop, "order", "witness")
    shop.command("dead-letters", "replay", shop.dead_letter("order").id)
    until(lambda: shop.calls("order") == 2 and shop.running() == {"order"} and not shop.state.letter("order"))
    shop.workers[1].kill()
    shop.start(**SETTINGS)
    shop.dead_letter("order")
    os.killpg(worker.process.pid, signal.SIGCONT)
    until(lambda: shop.running() == {"witness"})
    shop.release("order")
    until(lambda: shop.state.effects("order"))
    worker.terminate()
    shop.release("witness")
    until(lambda: not worker.alive, 60)
    assert shop.state.letter("order").status == "pending_review"


def test_worker_that_lost_its_connections_during_the_stall_withdraws_its_dead_letter(shop):
    worker = stall(shop, "order")
    shop.workers[1].kill()
    shop.state.sql(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
        "WHERE datname = current_database() AND application_name <> current_setting('application_name')"
    )
    os.killpg(worker.process.pid, signal.SIGCONT)
    until(shop.running, 60)
    assert shop.state.letter("order") is None


def test_worker_that_freezes_while_it_renews_a_run_is_presumed_lost(shop):
    worker = shop.start(**SETTINGS)
    shop.send("order", "wait")
    until(lambda: shop.running() == {"order"} and shop.calls("order"))
    shop.start(**SETTINGS)
    with frozen_after_update(worker, shop.state, "core.tracked_runs", "order"):
        assert shop.dead_letter("order").error_type == "WorkerVanished"

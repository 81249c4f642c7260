"""Services that share task names and a Redis database do not report each other's queues."""

from contextlib import closing

import pytest
from celery import Celery

from harness.ops.alerts import unattended
from harness.store.monitoring.activity import Activity
from harness.worker.reporting.queues import measure_queues
from tests.ops.console.pages.truth_app import create_app
from tests.rigs.workers import ForkedWorker, until


@pytest.fixture
def shop(redis_url, database):
    """Provide a service whose task waits in a misspelled queue, and in the queue of another service."""
    with Celery(broker=redis_url, set_as_current=False) as sender:
        for queue in ["typo", *["accounts"] * 10]:
            sender.send_task("hang", queue=queue)
    with closing(create_app(redis_url, database)) as harness, harness.app:
        expect_unread(harness, ["accounts", "typo"])
        yield harness


def expect_unread(harness, names):
    until(lambda: [each.name for each in unattended.measure(harness) if each.is_unattended] == names, 60, str(names))


def test_queue_that_only_another_services_worker_has_reported_is_left_out(shop):
    status = {"run": "w1", "name": "w1", "completed": 0, "retried": 0, "queues": {"accounts": None}}
    with shop.database.begin() as session:
        Activity("core").report(session, "accounts", status)
    expect_unread(shop, ["typo"])


def test_backlog_of_a_service_with_its_own_database_is_left_out(shop, redis_url, servers, tmp_path):
    url = servers.databases().make()
    options = {"concurrency": 1, "options": ["-Q", "accounts"], "environment": {"TRUTH_APP": "1"}}
    worker = ForkedWorker(redis_url, url, tmp_path / "log", **options)
    worker.app = "tests.ops.console.pages.truth_app"
    try:
        worker.start()
        expect_unread(shop, ["typo"])
        until(lambda: measure_queues(shop, ["accounts"])[0].depth, 60, "the other service still has its backlog")
    finally:
        worker.kill()
        servers.databases().drop(url)

"""A real worker reports its running jobs and totals, and the console reads queue depth from the broker."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery

from harness import Harness
from harness.ops.access.identity import Identity, Permission
from harness.ops.admin import Admin
from harness.outcomes.counts import RunCounts
from harness.store.monitoring.activity import Activity
from harness.worker.reporting.queues import assess_queues
from tests.rigs.workers import ForkedWorker, State, until


@pytest.fixture
def admin(database, broker_url, monkeypatch):
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    harness = Harness(Celery("tests", broker=broker_url, set_as_current=False), database_url=database, sentry=False)
    yield Admin(harness, Identity.superuser("ops"))
    harness.app.close()
    harness.close()


@pytest.mark.usefixtures("no_redelivery")
def test_worker_reports_throughput_and_running_jobs(admin, database, broker_url, tmp_path, request):
    send = admin.harness.app.send_task
    sent_at = (datetime.now(UTC) - timedelta(minutes=5)).isoformat()
    for _ in range(40):
        send("credit", queue="jobs", headers={"harness_sent_at": sent_at})

    def measure():
        return next(each for each in admin.system.queues(["jobs"]) if each.name == "jobs")

    until(lambda: measure().depth == 40, 60, "the queue depth")
    assert measure().oldest is None if broker_url.startswith("amqp") else 300 <= measure().oldest < 600
    send("later", queue="jobs")
    send("credit", queue="jobs", countdown=3600)  # a wait, not a retry
    send("permanent", queue="jobs")
    State(database).close()  # creates the table that the jobs write to
    worker = ForkedWorker(broker_url, database, tmp_path / "log", harness_watch="worker")
    worker.launch()
    request.addfinalizer(worker.kill)
    expected = {"completed": 41, "retried": 1, "failed": 1}
    until(
        lambda: {name: sum(counts) for name, counts in admin.system.throughput(36).items()} == expected,
        90,
        "the totals",
    )
    headers = {"harness_tenant": "acme", "harness_sent_at": sent_at}
    for job_id in ("slow", *range(100)):  # more than the worker prefetches
        send("credit", kwargs={"pause": 120}, task_id=str(job_id), queue="jobs", headers=headers)
    until(
        lambda: any(job["job_id"] == "slow" for each in admin.system.workers() for job in each["running"]),
        90,
        "the job",
    )
    backlog = measure()
    until(lambda: assess_queues([backlog], admin.system.workers(), [])[0].is_slower_than(300), 60, "the latency")
    stats = {each.task: each for each in admin.system.task_stats()}
    assert [(stats[task].completed, stats[task].failure_rate) for task in ("credit", "permanent")] == [(40, 0), (0, 1)]
    assert 0 < stats["credit"].duration < 60
    [slow] = admin.running.find(job_id="slow")
    assert (slow.task, slow.queue, slow.tenant, slow.is_job) == ("credit", "jobs", "acme", True)
    for tenant, visible in (("acme", {"credit"}), ("globex", set())):
        viewer = Admin(admin.harness, Identity("ops", frozenset({Permission.view}), frozenset({tenant})))
        [status] = viewer.system.workers()
        assert {job["task"] for job in status["running"] if job["job_id"] is None} == visible


def test_repeated_report_counts_once(admin):
    for run, number, completed, new in (("a", 1, 5, 5), ("a", 1, 5, 5), ("a", 2, 7, 2), ("restarted", 1, 1, 1)):
        with admin.begin() as session:
            status = {"run": run, "number": number, "name": "w", "completed": completed, "retried": 0, "running": []}
            counts = RunCounts(completed=new, retried=number % 2, timed=new, seconds=new / 2)
            Activity("core").report(session, "tests", status, {(int(time.time() // 60), "pay", "jobs"): counts})
    assert sum(admin.system.throughput(36)["completed"]) == 8
    [pay] = admin.system.task_stats()
    assert (pay.completed, pay.retried, pay.failure_rate, pay.duration) == (8, 2, 0.2, 0.5)
    assert [worker["run"] for worker in admin.system.workers()] == ["restarted"]

"""A worker's counters reach its metrics port, which also serves the health probes."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from celery import Celery
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics

from harness import Harness
from harness.ops.metrics.port import STUCK, Port
from harness.outcomes.outcome import MessageReceived, Relayed, Swept, Times
from harness.worker.reporting.counters import HANDLER, RELAY_DELAY, RELAYED, EventCounter, WorkerCounts
from tests.ops.metrics.scraping import WorkerPort
from tests.rigs.servers import Service
from tests.rigs.workers import ROOT, ForkedWorker, State, Worker, until


def test_counts_that_overflow_the_pipe_are_sent_later() -> None:
    counts = WorkerCounts("tests")
    process = EventCounter(counts.inward)
    for _ in range(3000):
        process(Relayed(1, "tests", (0.1,)))
    assert counts.snapshot().numbers[RELAYED, "tests"] < 3000, "the pipe was full"
    process(Relayed(1, "tests", (0.1,)))
    assert counts.snapshot().numbers[RELAYED, "tests"] == 3001


def test_snapshot_is_unaffected_by_later_jobs() -> None:
    counts = WorkerCounts("tests")
    counts.job("credit", "first", "completed", times=Times(0.001, 0.2, 0.003))
    snapshot = counts.snapshot()
    counts.job("credit", "second", "completed", times=Times(0.001, 0.2, 0.003))
    assert sum(snapshot.histograms[HANDLER, "tests", "credit"].counts) == 1


def test_counts_from_other_processes_are_summed() -> None:
    counts = WorkerCounts("tests")
    for process in [EventCounter(counts.inward), EventCounter(counts.inward)]:
        process(Relayed(2, "tests", (0.1, 0.2)))
        process(Relayed(1, "tests", (-0.5,)))  # the clocks differ
        process(MessageReceived(service="tests", consumer="c", job_id="j", source="orders", age=7.0))
        process(Swept(1, 5, 0, 0, "tests"))
        assert not process.counts.numbers, "sent, and forgotten"
    watch = counts.snapshot()
    assert watch.numbers[RELAYED, "tests"] == 6
    delays = watch.histograms[RELAY_DELAY, "tests"].counts
    assert (sum(delays), delays[0]) == (6, 2)
    assert watch.histograms["harness_received_delay_seconds", "tests", "orders"].total == 14
    assert watch.numbers["harness_replay_gates_total", "tests", "not_yet"] == 10


@pytest.mark.parametrize("broker_url", [pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_worker_serves_its_metrics_and_health(
    start_worker: Callable[..., Worker], sender: Celery, state: State
) -> None:
    worker = start_worker(concurrency=1, harness_watch="worker", harness_metrics_port=0)
    port = WorkerPort(worker)
    assert {sample.value for sample in port.samples("harness_jobs_total", consumer="tests/credit")} == {0.0}
    for number in range(3):
        sender.send_task("credit", task_id=f"job {number}")
    sender.send_task("credit", task_id="job 0")
    sender.send_task("no such task", task_id="unknown")
    sender.send_task("fails", task_id="fails")
    until(lambda: port.value("harness_jobs_total", outcome="completed") == 3, 30)
    until(lambda: port.value("harness_jobs_total", consumer="tests/credit", outcome="duplicate") == 1, 30)
    until(lambda: port.value("harness_jobs_total", consumer="others") >= 1, 30, "no job of the app")
    until(lambda: port.value("harness_job_deaths_total", reason="exhausted") == 1, 30)
    assert port.value("harness_job_retries_total", consumer="tests/fails", reason="transient") == 4
    until(lambda: port.value("harness_relayed_jobs_total") >= 4, 30)
    assert port.value("harness_relay_delay_seconds_count") >= 4
    buckets = port.samples("harness_job_handler_seconds_bucket", consumer="tests/credit", le="+Inf")
    assert [bucket.value for bucket in buckets] == [3]
    examples = [one.exemplar for one in port.samples("harness_job_handler_seconds_bucket") if one.exemplar]
    assert examples[0].labels["job_id"].startswith("job ")
    until(lambda: port.value("harness_pool_processes") == 1, 30, "the pool is reported")
    page = (ROOT / "docs/reference/metrics.md").read_text().partition("## Worker metrics")[2].partition("\n## ")[0]
    documented = {name.removesuffix("_total") for name in re.findall(r"^\| `(\w+)` \|", page, re.M)}
    assert documented == {family.name for family in read_openmetrics(port.get("/metrics")[1])}
    assert port.get("/live")[0] == 200
    until(lambda: port.get("/ready")[0] == 200, 60, "the relay beats")
    assert json.loads(port.get("/ready")[1])["broker"] == "reachable"

    # A relay that was restarted in a fresh process adds to the same totals.
    relayed = port.value("harness_relayed_jobs_total")
    worker.find_sidecar("relay").kill()
    sender.send_task("fails_until", kwargs={"good": 2}, task_id="retried")
    until(lambda: port.value("harness_jobs_total", outcome="completed") == 4, 90)
    until(lambda: port.value("harness_relayed_jobs_total") > relayed, 30)
    assert state.effects("job 0") == 1


def test_stalled_event_loop_is_not_live() -> None:
    counts = WorkerCounts("tests")
    app = Celery("probed", broker="memory://", set_as_current=False)
    harness = Harness(app, service="tests", database_url="postgresql://nobody@127.0.0.1:1/none")
    port = Port(harness, counts, lambda: None)

    def live(seconds: float | None) -> str:
        counts.last_tick = seconds
        answers: list[str] = []
        port.answer({"PATH_INFO": "/live"}, lambda status, headers: answers.append(status))
        return answers[0]

    assert live(time.monotonic() - STUCK + 5) == "200 OK"
    assert live(time.monotonic() - STUCK - 1) == "503 Service Unavailable"
    assert live(None) == "200 OK", "a broker outage must not restart the worker"


def test_health_check_does_not_wait_for_a_blocked_query_of_another_thread(database: str) -> None:
    app = Celery("probed", broker="memory://", set_as_current=False)
    with closing(Harness(app, service="tests", database_url=database)) as harness:
        port = Port(harness, WorkerCounts("tests"), lambda: None)
        with ThreadPoolExecutor(1) as other, harness.shared.acquire():
            assert other.submit(port._check_database).result(60)[0].well


@pytest.mark.parametrize("own_broker", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)
def test_worker_without_its_broker_is_live_and_not_ready(own_broker: Service, database: str, tmp_path: Path) -> None:
    settings = {"harness_watch": "worker", "harness_metrics_port": 0}
    worker = ForkedWorker(own_broker.url, database, tmp_path / "log", concurrency=1, **settings)
    try:
        port = WorkerPort(worker.start())
        until(lambda: port.get("/ready")[0] == 200, 60)
        own_broker.stop()
        until(lambda: port.get("/ready")[0] == 503, 60)
        until(lambda: "connects" in port.get("/live")[1], 30)
        assert port.get("/live")[0] == 200
        own_broker.start()
        until(lambda: port.get("/ready")[0] == 200 and "last ran" in port.get("/live")[1], 60)
    finally:
        worker.end()

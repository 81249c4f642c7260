"""The watch process: its loop, as a child of a worker, and alone."""

import logging
import os
import threading
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from celery import Celery

from harness import Harness
from harness.db.errors import DatabaseUnavailable
from harness.ops.watch import Routine, watch
from tests.rigs.forked import Forked
from tests.rigs.workers import ROOT, State, Worker, until

NOTHING = "postgresql://nobody@127.0.0.1:9/none"


def test_failing_chore_is_logged_once_and_delays_no_other(caplog: pytest.LogCaptureFixture) -> None:
    done, stop = list[str](), threading.Event()

    def outage(_: object) -> None:
        done.append("outage")
        raise DatabaseUnavailable("no server")

    def breaks(_: object) -> None:
        done.append("breaks")
        raise ValueError("a fault")

    def counts(_: object) -> None:
        done.append("counts")
        if done.count("counts") == 5:
            stop.set()

    routines = tuple(Routine(run.__name__, 0.01, run) for run in (outage, breaks, counts))
    harness = Harness(Celery("watched", set_as_current=False), database_url=NOTHING)
    with caplog.at_level(logging.WARNING, "harness"):
        watch(harness, stop, routines)
    assert min(map(done.count, ("outage", "breaks", "counts"))) >= 4
    assert [record.getMessage() for record in caplog.records] == [
        "watch: outage is postponed, PostgreSQL is unavailable: no server",
        "watch: breaks failed; retrying every 0.01 s",
    ]


def watched(state: State) -> float | None:
    """Seconds since the last heartbeat."""
    rows = state.sql("SELECT extract(epoch FROM now() - seen_at) FROM core.presence WHERE role = 'watch'")
    return float(rows[0][0]) if rows else None


@pytest.mark.slow
@pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)
def test_worker_supervises_and_stops_its_watch_process(start_worker: Callable[..., Worker], state: State) -> None:
    columns = "service, consumer, job_id, letter_id, actor, action"
    state.sql(f"INSERT INTO core.audit_log ({columns}) VALUES ('tests', 'c', 'j', 1, 'anna', 'viewed')")
    worker = start_worker(concurrency=1, harness_relay="off", harness_watch="worker")
    assert worker.process is not None
    parent = psutil.Process(worker.process.pid)
    until(lambda: watched(state) is not None, 30, "its heartbeat")
    until(lambda: state.sql("SELECT 1 FROM core.audit_seals"), 30, "it seals the audit log")
    state.sql("DELETE FROM core.presence")
    worker.find_sidecar("watch").kill()
    until(lambda: worker.has_logged("the watch has ended; starting another one"), 30)
    until(lambda: watched(state) is not None, 90, "the heartbeat of another one")
    children = parent.children()
    assert len(children) == 2, "the pool's and the watch process"
    worker.stop()
    assert not any(child.is_running() for child in children)


def test_standalone_watch_runs_until_stopped(database: str, state: State, redis_url: str, tmp_path: Path) -> None:
    environment = os.environ | {"BROKER_URL": redis_url, "HARNESS_DATABASE_URL": database}
    log = tmp_path / "log"
    process = Forked(["-A", "tests.rigs.apps.standard", "harness", "watch"], ROOT, environment, log)
    try:
        until(lambda: watched(state) is not None, 60, "its heartbeat")
        assert "watching service 'tests'" in log.read_text()
        process.terminate()
        assert process.wait(20) == 0
    finally:
        process.kill()

"""A gevent or eventlet worker can run an app's plain tasks, but not its jobs."""

import os
import signal
from importlib.util import find_spec

import pytest
from redis import Redis

from tests.ops.metrics.scraping import WorkerPort
from tests.rigs import forked
from tests.rigs.workers import ROOT, Worker, client, until

# eventlet is deprecated, so only the lanes of `make compat` install it.
POOLS = ["gevent", *(["eventlet"] if find_spec("eventlet") else [])]
ENQUEUE = """
from tests.compat.versions.green_app import harness, job
with harness.database.engine.begin() as connection:
    harness.enqueue(connection, job)
"""


class GreenWorker(Worker):
    app = "tests.compat.versions.green_app"


@pytest.fixture
def make_worker(redis_url, database, tmp_path):
    workers = []

    def make(*options, **more):
        workers.append(GreenWorker(redis_url, database, tmp_path / "log", options=options, **more))
        return workers[-1]

    yield make
    for worker in workers:
        worker.end()


@pytest.mark.parametrize("pool", POOLS)
def test_worker_without_jobs_runs_tasks_and_restarts_its_relay(pool, make_worker, redis_url, tmp_path):
    worker, pids = make_worker("-P", pool).start(), tmp_path / "pids"
    with client(redis_url) as app:
        app.send_task("green.plain", [str(pids)], queue="celery")
    until(pids.exists, 60, "the task runs")

    for sidecar in worker.children():
        os.kill(sidecar, signal.SIGKILL)
    script = tmp_path / "enqueue.py"
    script.write_text(ENQUEUE)
    enqueued = forked.celery([str(script)], worker.environment, ROOT)
    assert enqueued.returncode == 0, enqueued.stderr
    with Redis.from_url(redis_url) as redis:
        until(lambda: redis.llen("jobs"), 60, "the new relay publishes the job")

    pids.with_suffix(".stop").touch()
    worker.stop()
    assert set(pids.read_text().split()) == {str(worker.process.pid)}, "a forked sidecar also ran the task"
    assert "Traceback" not in worker.text(), worker.text()


def test_probes_answer_while_a_task_blocks_every_greenlet(make_worker, redis_url, tmp_path):
    worker, running = make_worker("-P", "gevent", environment={"WITH_PORT": "1"}).start(), tmp_path / "running"
    port = WorkerPort(worker)
    with client(redis_url) as app:
        app.send_task("green.busy", [str(running)], queue="celery")
    until(running.exists, 60, "the task runs")
    assert [port.get(path)[0] for path in ("/live", "/metrics")] == [200, 200]
    running.unlink()
    worker.stop()
    assert "Traceback" not in worker.text(), worker.text()


def test_worker_that_consumes_jobs_is_rejected(make_worker):
    worker = make_worker("-P", "gevent", "-Q", "celery,jobs")
    assert worker.launch().wait(120) != 0
    assert "consumes the queue of job green.job" in worker.text()

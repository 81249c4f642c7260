"""Under `ulimit -f`, the kernel sends the signal that otherwise asks a worker for its stacks."""

import os
import resource

import pytest

from tests.rigs.workers import Worker, client, until

LIMIT = 2**25


def test_threads_worker_runs_jobs_after_its_log_reaches_the_limit(redis_url, database, state, tmp_path):
    worker = Worker(redis_url, database, tmp_path / "worker.log", concurrency=1, options=["--pool", "threads"])
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (LIMIT, hard))
    try:
        worker.start()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    run_job_with_full_log(worker, redis_url, state)


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="only Linux can limit another process")
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the worker reads its limit only at startup")
def test_threads_worker_survives_a_limit_that_is_set_after_startup(redis_url, database, state, tmp_path):
    worker = Worker(redis_url, database, tmp_path / "worker.log", concurrency=1, options=["--pool", "threads"])
    worker.start()
    resource.prlimit(worker.process.pid, resource.RLIMIT_CORE, (0, 0))
    resource.prlimit(worker.process.pid, resource.RLIMIT_FSIZE, (LIMIT, LIMIT))
    run_job_with_full_log(worker, redis_url, state)


def run_job_with_full_log(worker, redis_url, state):
    size = worker.log.stat().st_size
    try:
        os.truncate(worker.log, LIMIT)
        with client(redis_url) as sender:
            sender.send_task("credit", task_id="order-1")
        until(lambda: state.fence("order-1") == "done" or not worker.alive, 60)
        assert worker.alive
    finally:
        worker.kill()
        os.truncate(worker.log, size)

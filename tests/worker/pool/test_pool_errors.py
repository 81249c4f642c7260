"""An exception outside the handler does not strand a message, in any pool."""

import pytest

from tests.rigs.workers import on_one_broker, until


@on_one_broker
@pytest.mark.parametrize("pool", ["threads", "solo", "prefork"])
def test_job_completes_after_error_outside_handler(pool, start_worker, sender, state, odd_jobs):
    start_worker(
        concurrency=1,
        options=["-P", pool, "-I", "tests.worker.pool.pool_errors"],
        worker_prefetch_multiplier=4,
        broker_transport_options={"visibility_timeout": 3600},
    )
    attempts = {"timeout": "1", "bug": "2", "exit": "2", "twice": "2"}
    for job_id in attempts:
        sender.send_task("mixed", task_id=job_id)
    until(lambda: all(map(state.settled, attempts)), 60, "all jobs end")
    assert {row.job_id: row.note.split()[1] for row in state.sql("SELECT * FROM ledger")} == attempts


@on_one_broker
def test_external_job_sent_to_a_threads_worker_is_not_run(start_worker, sender, state):
    start_worker(options=["-P", "threads", "-Q", "other", "-I", "tests.campaigns.crash_sweep.outside"])
    sender.send_task("outside", task_id="misrouted", queue="other")
    assert until(lambda: state.letter("misrouted"), 60).error_type == "UnsupportedPool"

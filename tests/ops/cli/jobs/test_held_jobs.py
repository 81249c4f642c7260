"""CLI commands report the jobs that a real worker holds."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable

import pytest
from celery import Celery

from tests.rigs.forked import celery
from tests.rigs.workers import ROOT, State, Worker, until

pytestmark = pytest.mark.usefixtures("no_redelivery")


def test_cli_reports_running_and_waiting_jobs(
    start_worker: Callable[..., Worker], sender: Celery, state: State, broker_url: str
) -> None:
    """One job is running, one is prefetched, and one waits in the inbox until it is cancelled."""
    worker = start_worker(concurrency=1)

    def harness(*words: str) -> subprocess.CompletedProcess[str]:
        return celery(["-A", worker.app, "harness", *words], worker.environment, ROOT)

    sender.send_task("credit", task_id="later", countdown=3600)
    until(lambda: state.inbox("later"), 30, "the delayed job is in the inbox")
    done = harness("inbox", "cancel", "later", "--note", "not needed")
    assert re.fullmatch(r"job later is cancelled: dead letter \d+\n", done.stdout)
    assert done.stderr == "", "nothing is written to stderr"

    sender.send_task("credit", kwargs={"pause": 600}, task_id="long")
    until(lambda: "running on" in harness("job", "long").stdout, 60, "the worker reports the running job")
    sender.send_task("credit", task_id="next")
    assert re.fullmatch(r"long: running on tests\d+@test \(first attempt\)\n", harness("job", "long").stdout)
    behind = harness("job", "next")
    if broker_url.startswith("redis"):  # only its queues can be searched
        assert behind.stdout == "credit next: queued in jobs, behind 0 messages\n"
    else:
        assert "Most likely it is still queued (jobs: 1 message)." in behind.stderr

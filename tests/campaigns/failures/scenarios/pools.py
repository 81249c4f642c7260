"""Group 13: pools other than prefork, and other ways to start a worker."""

import os
import signal
import subprocess
import sys

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig
from tests.rigs.workers import ROOT, until

_MIX = [Send("credit", {"pause": 0.2}, 6), Send("once", {"note": "{file}"})]


def multi(rig: Rig) -> None:
    """Start the worker with `celery multi` and wait for its PID file."""
    worker = rig.make_worker(rig.case)
    pid = rig.folder / "multi.pid"
    command = [sys.executable, "-m", "celery", "-A", worker.app, "multi"]
    where = [f"--pidfile={pid}", f"--logfile={rig.folder}/multi.log", "-l", "INFO", "-c", "2"]
    subprocess.run(
        [*command, "start", f"m{id(worker)}@test", *where],
        cwd=ROOT,
        env=worker.environment,
        check=True,
        timeout=300,
        stdout=subprocess.DEVNULL,
    )
    until(pid.exists, 150, "celery multi has started it")


def end_multi(rig: Rig) -> None:
    pid = rig.folder / "multi.pid"
    until(pid.exists, 30, "celery multi has started it")
    number = int(pid.read_text())
    os.kill(number, signal.SIGTERM)
    until(lambda: not os.path.exists(f"/proc/{number}"), 30, "the worker has exited")


_START_WORKER = """
import sys, time
from celery.contrib.testing.worker import start_worker
from tests.campaigns.failures.app import app
with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=20):
    print("started", flush=True)
    sys.stdin.read()
"""


def start_worker(rig: Rig) -> None:
    """Start an in-process worker with `celery.contrib.testing`."""
    worker = rig.make_worker(rig.case)
    rig.extra["log"] = log = open(rig.folder / "start_worker.log", "wb")  # noqa: SIM115
    rig.extra["process"] = subprocess.Popen(
        [sys.executable, "-c", _START_WORKER],
        cwd=ROOT,
        env=worker.environment,
        stdin=subprocess.PIPE,
        stdout=log,
        stderr=log,
    )


def end_start_worker(rig: Rig) -> None:
    process = rig.extra["process"]
    process.stdin.close()
    try:
        process.wait(40)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait(10)
    rig.extra["log"].close()


def assert_rejected(rig: Rig) -> None:
    """Assert that the worker exits at startup and logs why."""
    worker = rig.make_worker(rig.case)
    process = worker.launch()
    rig.worker = worker
    until(lambda: process.poll() is not None or worker.has_logged(" ready."), 150, "the worker has exited or is ready")
    if rig.harness:
        assert process.poll() is not None, "the unsupported pool was not rejected"
        worker.wait_for_log("The pool is ownpool")


CASES = [
    Case(
        "threads pool",
        13,
        "jobs, one of which fails once",
        _MIX,
        7,
        options=["--pool=threads"],
        settings={"harness_pool_size": 2},
    ),
    Case(
        "threads pool, pool_size 1", 13, "more threads than connections", _MIX, 7, options=["--pool=threads", "-c", "8"]
    ),
    Case("solo pool", 13, "jobs, one of which fails once", _MIX, 7, options=["--pool=solo"]),
    Case(
        "solo pool, hung job",
        13,
        "there is no pool process for a hard limit to kill",
        [Send("credit", {"pause": 3}), Send()],
        2,
        options=["--pool=solo"],
    ),
    Case(
        "pool of one's own",
        13,
        "an unsupported pool, like gevent: the worker exits at startup and logs why",
        [],
        0,
        jobs=0,
        starts=True,
        inject=assert_rejected,
        options=["--pool=custom"],
        environment={"CELERY_CUSTOM_WORKER_POOL": "tests.campaigns.failures.ownpool:TaskPool"},
    ),
    Case(
        "processes that are spawned",
        13,
        "worker_pool_start_method = spawn: nothing is inherited from the parent",
        _MIX,
        7,
        settings={"worker_pool_start_method": "spawn"},
        seconds=90,
    ),
    Case("celery worker -B", 13, "with embedded beat", _MIX, 7, options=["-B", "-s", "{file}.schedule"]),
    Case(
        "celery multi", 13, "started by celery multi", _MIX, 7, starts=True, inject=multi, after=end_multi, seconds=120
    ),
    Case(
        "a test's start_worker",
        13,
        "celery.contrib.testing, in a thread of the test's process",
        _MIX,
        7,
        starts=True,
        inject=start_worker,
        seconds=200,
        after=end_start_worker,
    ),
    Case(
        "two apps in one process",
        13,
        "a second app with its own harness is created later",
        _MIX,
        7,
        environment={"FAILURES_SECOND_APP": "1"},
    ),
]

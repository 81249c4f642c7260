"""Processes forked from a connected worker neither hold its connections nor outlive it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from celery import Celery

from harness.worker.sidecars import process as sidecars
from tests.rigs.forked import celery
from tests.rigs.workers import State, Worker, until

pytestmark = pytest.mark.slow
Start = Callable[..., Worker]


def sockets(pid: int) -> set[tuple[object, object]]:
    """Return both endpoints of each of a process's connections."""
    return {(one.laddr, one.raddr) for one in psutil.Process(pid).net_connections("inet") if one.raddr}


def parent(worker: Worker) -> psutil.Process:
    assert worker.process is not None
    return psutil.Process(worker.process.pid)


def publisher(worker: Worker, database: str) -> psutil.Process | None:
    """Find the relay: the only sidecar that is connected to the database."""
    port = int(database.rpartition(":")[2].partition("/")[0])
    for child in parent(worker).children():
        with suppress(psutil.NoSuchProcess):  # the process has exited
            if any(end.port == port for _, end in sockets(child.pid) if hasattr(end, "port")):
                return child
    return None


def replace_pool(sender: Celery, state: State, worker: Worker) -> None:
    """Replace every pool process by making it run one job and exit."""
    before = {child.pid for child in parent(worker).children()}
    for n in range(4):
        sender.send_task("credit", task_id=f"first {n}")
    until(lambda: all(state.settled(f"first {n}") for n in range(4)), 60)
    until(lambda: len({child.pid for child in parent(worker).children()} - before) >= 2, 60, "new processes")


@contextmanager
def left(state: State, job: str) -> Iterator[None]:
    """Yield the process that the job left behind, then kill it."""
    until(lambda: state.settled(job), 60)
    pid = int(state.sql("SELECT note FROM ledger WHERE job_id = :id", id=job)[0][0])
    try:
        assert psutil.pid_exists(pid)
        yield
        assert psutil.pid_exists(pid)
    finally:
        os.kill(pid, signal.SIGKILL)


def test_replacement_process_inherits_no_connections(
    start_worker: Start, sender: Celery, state: State, database: str
) -> None:
    worker = start_worker(options=["--max-tasks-per-child", "1"])
    replace_pool(sender, state, worker)
    first = until(lambda: publisher(worker, database), 60, "the relay")
    first.kill()
    until(lambda: (now := publisher(worker, database)) is not None and now != first, 60, "another relay")
    sender.control.pool_grow(1)
    until(lambda: len(parent(worker).children()) == 4, 60, "a process more")
    own = sockets(parent(worker).pid)
    assert own
    for child in parent(worker).children():
        until(lambda child=child: not sockets(child.pid) & own, 60, f"{child} has closed the worker's sockets")
    sender.send_task("credit", task_id="last")
    until(lambda: state.settled("last"), 60)
    assert sockets(parent(worker).pid) == own, "and the worker has lost none of them"


@pytest.mark.usefixtures("odd_jobs")
def test_orphan_process_does_not_hold_dead_workers_messages(start_worker: Start, sender: Celery, state: State) -> None:
    """The broker redelivers only after every process has closed the connection."""
    worker = start_worker(options=["--max-tasks-per-child", "1"])
    replace_pool(sender, state, worker)
    sender.send_task("leaves_process", (120,), task_id="leaves")
    with left(state, "leaves"):
        sender.send_task("credit", kwargs={"pause": 60}, task_id="at work")
        until(state.running, 60)
        parent(worker).kill()
        second = start_worker()
        until(lambda: state.sql("SELECT 1 FROM core.inbox WHERE job_id = 'at work'"), 20, "it is delivered again")
        second.kill()


def test_solo_worker_survives_its_parent() -> None:
    """The `solo` pool treats the worker itself as a pool process."""
    pid = os.fork()
    if not pid:
        sidecars.remember_worker()
        sidecars.end_with_worker()
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7


def test_killed_worker_leaves_no_processes(start_worker: Start, sender: Celery, state: State, tmp_path: Path) -> None:
    """An orphaned beat would run forever, and an orphaned pool process would finish its job."""
    worker = start_worker(options=["-B", "-s", str(tmp_path / "schedule")])
    sender.send_task("credit", kwargs={"pause": 120}, task_id="in Python")
    sender.send_task("sleeps", ("database",), task_id="in SQL", time_limit=120)
    until(lambda: worker.has_logged("beat: Starting"), 60)
    busy = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%ledger%' OR query LIKE '%pg_sleep(60)%'"
    until(lambda: state.sql(busy + " AND pid <> pg_backend_pid()")[0][0] >= 2, 60)
    children = parent(worker).children(recursive=True)
    assert len(children) == 4, "the pool's, the relay, beat"
    parent(worker).kill()
    _, alive = psutil.wait_procs(children, 30)
    try:
        assert alive == []
    finally:
        for child in alive:
            child.kill()


@pytest.mark.usefixtures("odd_jobs")
def test_orphan_process_does_not_hold_a_transaction_open(start_worker: Start, sender: Celery, state: State) -> None:
    """The orphan inherits a connection that a later job uses. That job's crash must still release its fence."""
    start_worker(concurrency=1)
    sender.send_task("leaves_process", (120,), task_id="leaves")
    with left(state, "leaves"):
        sender.send_task("kills_child", (1,), task_id="dies")
        until(lambda: state.settled("dies"), 30)
        assert (state.effects("dies"), state.fence("dies")) == (1, "done")


FORKED_BY_A_THREAD = """
import os, signal, sys, threading, time
from harness.worker.sidecars import process as sidecars

def fork():
    read, write = os.pipe()
    if os.fork() == 0:
        sidecars.end_with_worker(signal.SIGKILL)
        os.write(write, b"x")
        time.sleep(1)
        os._exit(7)
    os.read(read, 1)  # the process knows its parent before the thread ends

sidecars.remember_worker()
sidecars.end_with_worker()
if sys.argv[1] == "thread":
    thread = threading.Thread(target=fork)
    thread.start()
    thread.join()
else:
    fork()
_, status = os.wait()
print(os.waitstatus_to_exitcode(status))
"""


@pytest.mark.process
@pytest.mark.parametrize("by", ["thread", "main"])
def test_process_survives_the_thread_that_forked_it(by: str, tmp_path: Path) -> None:
    """Pools without an event loop fork from a thread, which the kernel treats as the parent."""
    (tmp_path / "forks.py").write_text(FORKED_BY_A_THREAD)
    done = celery(["forks.py", by], os.environ, tmp_path)
    assert done.stdout == "7\n", done.stderr


STUCK_SIDECAR = """
import os, signal, time
from harness.worker.sidecars import process as sidecars

def stuck():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Python's handlers do not run during a query
    os.kill(os.getppid(), signal.SIGKILL)
    time.sleep(30)
    print("outlived its worker", flush=True)

sidecars.remember_worker()
sidecars.start_child(stuck)
os.wait()
"""


@pytest.mark.process
def test_stuck_sidecar_ends_with_its_worker() -> None:
    done = subprocess.run([sys.executable, "-c", STUCK_SIDECAR], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, "")


SIGNAL_DURING_WAIT = """
import signal
from harness.worker.sidecars.process import stop_on_signals

stop = stop_on_signals()
with stop._cond:  # as at the start and end of `wait`
    signal.raise_signal(signal.SIGTERM)
stop.wait()
"""


@pytest.mark.process
def test_signal_that_interrupts_a_wait_stops_the_process() -> None:
    assert subprocess.run([sys.executable, "-c", SIGNAL_DURING_WAIT], timeout=90, check=False).returncode == 0

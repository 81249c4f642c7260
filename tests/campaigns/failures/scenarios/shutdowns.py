"""Group 9: worker shutdowns and process recycling."""

import os
import signal

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig

_SLOW = [Send("credit", {"pause": 2.5}), Send("credit", {"pause": 0.2}, 3)]


def stop_by(*signals: signal.Signals, pause: float = 0.4):
    """Send `signals` to the worker during a job, kill any remaining processes and restart it."""

    def stop(rig: Rig) -> None:
        rig.wait_until_running()
        worker = rig.worker
        assert worker is not None
        assert worker.process is not None
        for number in signals:
            if worker.alive:
                os.kill(worker.process.pid, number)
            rig.wait(pause)
        for _ in range(80):
            if not worker.alive:
                break
            rig.wait(0.1)
        worker.kill()
        worker.start()

    return stop


def kill_after_term(rig: Rig) -> None:
    rig.wait_until_running()
    worker = rig.worker
    assert worker is not None
    assert worker.process is not None
    os.kill(worker.process.pid, signal.SIGTERM)
    rig.wait(0.8)
    worker.kill()
    worker.start()


def restart_pool(rig: Rig) -> None:
    rig.wait_until_running()
    rig.sender.control.pool_restart(reload=False, reply=True, timeout=10)


def grow_and_shrink(rig: Rig) -> None:
    rig.wait_until_running()
    rig.sender.control.pool_grow(2, reply=True, timeout=5)
    rig.sender.control.pool_shrink(2, reply=True, timeout=5)


CASES = [
    Case("warm shutdown", 9, "SIGTERM during a job", _SLOW, 4, inject=stop_by(signal.SIGTERM)),
    Case("cold shutdown", 9, "SIGQUIT during a job", _SLOW, 4, inject=stop_by(signal.SIGQUIT)),
    Case(
        "warm, then cold shutdown", 9, "SIGTERM, then SIGQUIT", _SLOW, 4, inject=stop_by(signal.SIGTERM, signal.SIGQUIT)
    ),
    Case(
        "soft shutdown",
        9,
        "SIGQUIT with worker_soft_shutdown_timeout = 1 s",
        _SLOW,
        4,
        inject=stop_by(signal.SIGQUIT),
        settings={"worker_soft_shutdown_timeout": 1.0, "worker_enable_soft_shutdown_on_idle": True},
    ),
    Case("SIGTERM, then SIGKILL", 9, "a container's grace period runs out", _SLOW, 4, inject=kill_after_term),
    Case(
        "max_tasks_per_child",
        9,
        "a new process after each job",
        [Send("credit", {"pause": 0.1}, 8)],
        8,
        options=["--max-tasks-per-child=1"],
    ),
    Case(
        "max_memory_per_child",
        9,
        "each job exceeds the memory limit and gets a new process",
        [Send("grows", {"megabytes": 30}, 6)],
        6,
        options=["--max-memory-per-child=1000"],
    ),
    Case(
        "autoscale", 9, "processes come and go", [Send("credit", {"pause": 0.4}, 12)], 12, options=["--autoscale=4,1"]
    ),
    Case(
        "pool restarted",
        9,
        "control.pool_restart during a job",
        _SLOW,
        4,
        inject=restart_pool,
        settings={"worker_pool_restarts": True},
    ),
    Case(
        "pool grown and shrunk",
        9,
        "pool_grow and pool_shrink during a job",
        _SLOW,
        4,
        inject=grow_and_shrink,
    ),
]

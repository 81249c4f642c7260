"""End the processes that a pool process's current task has started. This needs Linux's /proc."""

import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

#: Seconds between SIGTERM and SIGKILL.
GRACE = 2.0
_POLL = 0.02


class _Process(NamedTuple):
    """A process. Earlier ones sort first: `started` is in clock ticks, within which IDs increase."""

    started: int
    pid: int
    parent: int
    session: int


class Descendants:
    """Tells the current task's child processes from those of earlier tasks."""

    def __init__(self) -> None:
        #: The clock tick and the system's latest process ID when the task began. Zeros if there were no children.
        self._began = (0, 0)

    def note_start(self) -> None:
        """Note that a task begins. This costs one system call unless the process has children."""
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            latest = int(Path("/proc/loadavg").read_text().split()[-1])
            self._began = int(time.clock_gettime(time.CLOCK_BOOTTIME) * os.sysconf("SC_CLK_TCK")), latest
        except OSError, AttributeError:  # no children, or not Linux
            self._began = (0, 0)

    def end(self) -> None:
        """Send SIGTERM to the task's processes, and SIGKILL to those that outlast `GRACE`.

        A process that has started its own session, or whose parent has exited, counts as detached.
        """
        children = [each for each in _list_session() if each.parent == os.getpid() and each[:2] > self._began]
        running = _signal_trees(children, signal.SIGTERM)
        deadline = time.monotonic() + GRACE
        while (running := [each for each in running if _is_alive(each)]) and time.monotonic() < deadline:
            time.sleep(_POLL)
        _signal_trees(running, signal.SIGKILL)


def _signal_trees(roots: list[_Process], number: signal.Signals) -> list[_Process]:
    """Signal these processes and their descendants, and return them all. Each is stopped first, so that none forks."""
    found: dict[int, _Process] = {}
    while roots:
        _send(roots, signal.SIGSTOP)
        found |= {each.pid: each for each in roots}
        roots = [each for each in _list_session() if each.parent in found and each.pid not in found]
    _send(found.values(), number)
    _send(found.values(), signal.SIGCONT)
    return [*found.values()]


def _send(processes: Iterable[_Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(OSError):  # it has exited, or belongs to another user
            os.kill(process.pid, number)


def _list_session() -> list[_Process]:
    names = os.listdir("/proc") if os.path.exists("/proc/self/stat") else []
    processes = (_read(int(name)) for name in names if name.isdigit())
    return [each for each in processes if each is not None and each.session == os.getsid(0)]


def _is_alive(process: _Process) -> bool:
    current = _read(process.pid)
    return current is not None and current.started == process.started


def _read(pid: int) -> _Process | None:
    """Return a process, or None if it has exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        return None if fields[0] == b"Z" else _Process(int(fields[19]), pid, int(fields[1]), int(fields[3]))
    except OSError, IndexError:
        return None

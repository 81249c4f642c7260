"""Sidecars, the processes beside a worker's pool: relay, receiver, watch. They end with their worker.

`run_relay` is the relay in the foreground, as `celery -A app harness relay` runs it. `start_child` forks it, or the
receiver, from a worker.
"""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module

from kombu.utils.compat import detect_environment

from harness.brokers.messages import is_redis
from harness.brokers.publisher import Publisher
from harness.core.failure import Kind, Reason
from harness.db.sockets import detach, open_connections
from harness.relay import Relay, WakeUp
from harness.runtime import Runtime
from harness.store.inbox import InboxRow, is_outside
from harness.store.leases import Caps
from harness.store.pauses import Pause

log = logging.getLogger("harness")

#: Of Linux' prctl(2): the signal that a process gets when its parent dies.
PR_SET_PDEATHSIG = 1


def run_relay(harness: Runtime, tell: Callable[[Sequence[Pause]], None] | None = None) -> None:
    """Relay in the foreground until SIGTERM or SIGINT. `tell`: told each second which pauses are in force."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    relay = relay_of(harness)
    relay.tell = tell
    relay.run(stop)


def relay_of(harness: Runtime) -> Relay:
    """The relay of the harness's own service, with its settings."""
    settings, publisher = harness.settings, Publisher(harness.app)
    return Relay(
        harness.database,
        harness.store,
        settings.service,
        publisher,
        harness.events,
        batch=settings.relay_batch,
        lease=settings.lease,
        longest_lease=settings.lease_longest,
        poll=settings.relay_poll,
        # kombu's Redis transport serves priority 0 first, RabbitMQ the highest.
        highest_first=not is_redis(harness.app.conf),
        caps=cache(lambda: _caps(harness)),
        outside=lambda row: is_outside(row) or _is_plain_task(harness, row),
        wake=WakeUp(harness.database, settings.schema_name, settings.service) if settings.notify else None,
        connect=publisher.open,
    )


def _caps(harness: Runtime) -> Caps:
    """The most rows that may be in flight: by job where it has a limit of its own, and for all others."""
    jobs = harness.jobs().values()
    return Caps(
        {job.consumer: job.max_in_flight for job in jobs if job.max_in_flight is not None},
        harness.settings.max_in_flight,
    )


def _is_plain_task(harness: Runtime, row: InboxRow) -> bool:
    """Was the row written by a worker that did not know its task, which is now known and is no job?

    That the task is no job here does not suffice. In a roll-out this relay may be of the release before the task became
    a job, and the row that of a job which has been tried.
    """
    task = harness.app.tasks.get(row.task)
    if task is None or getattr(task, "is_job", False) or row.consumer != f"{row.service}/{row.task}":
        return False
    if row.failures:
        return all(failure.get("kind") == Kind.unknown_task for failure in row.failures)
    if row.letter_id is None:
        return False
    with harness.database.begin("read_dead_letter", row.job_id) as session:
        dead_letter = harness.store.dead_letters.get(session, row.service, row.letter_id)
    return dead_letter is not None and dead_letter.reason == Reason.unknown_task


# -- children of a worker ----------------------------------------------------------------------------------------------


def start_child(harness: Runtime, main: Callable[[Runtime], None], name: str) -> int:
    """Fork a process that runs `main` and ends with this one; returns its pid. The caller has no threads yet."""
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
            signal.signal(number, signal.SIG_DFL)
        # Ctrl-C on a terminal reaches the whole group, but the worker decides when its children end.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        end_with_worker()
        _abandon_greenlets()
        main(harness)
        code = 0
    except BaseException:
        log.exception("%s: ended by an error; the worker starts another one", name)
    finally:
        sys.stderr.flush()
        os._exit(code)


def _abandon_greenlets() -> None:
    """Switch to a new gevent or eventlet hub. Greenlets survive a fork, so the worker's tasks would also run here."""
    environment = detect_environment()
    if environment == "gevent":
        local = import_module("gevent._hub_local")
        local.set_loop(None)
        local.set_hub(local.get_hub_class()(default=False))
    elif environment == "eventlet":
        import_module("eventlet.hubs").use_hub()


def is_alive(pid: int) -> bool:
    """Is the child running? Reaps it when it is not."""
    try:
        return os.waitpid(pid, os.WNOHANG) == (0, 0)
    except ChildProcessError:
        return False


def end_child(pid: int) -> None:
    """End the child and wait for it: SIGTERM, and SIGKILL after 5 s."""
    if not is_alive(pid):
        return
    os.kill(pid, signal.SIGTERM)
    for _ in range(100):
        if not is_alive(pid):
            return
        time.sleep(0.05)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


class _Worker:
    """The worker that this process is, or was forked from."""

    pid: int | None = None
    #: The connections that it had before it forked anything. Its children may keep these.
    connections: frozenset[tuple[int, int]] = frozenset()
    #: Was this process forked by the worker's main thread?
    forked_by_main = True


def remember_worker() -> None:
    """In the worker, before it forks for the first time and before it consumes."""
    _Worker.pid = os.getpid()
    _Worker.connections = frozenset(open_connections().values())


def forget_worker() -> None:
    """In the worker, when it has ended: its process may go on, and is free to fork what it wants."""
    _Worker.pid = None


def end_with_worker(number: signal.Signals = signal.SIGTERM) -> None:
    """In a child of the worker: get the signal `number` when the worker dies. Ends at once if it is dead already.

    Does nothing in the worker itself, where Celery's pool `solo` calls it, too. The signal comes on Linux only, and
    only to a process that the worker's main thread has forked: the system takes the thread for the parent.
    """
    if _Worker.pid in (None, os.getpid()):
        return
    if sys.platform == "linux" and _Worker.forked_by_main:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)
    if os.getppid() != _Worker.pid:
        os._exit(0)


def _before_fork() -> None:
    _Worker.forked_by_main = threading.current_thread() is threading.main_thread()


def _close_inherited() -> None:
    """In a child that was forked late: close the connections that the worker has opened since it began.

    With the worker's connection to the broker still open here, the broker would not notice the worker's death, and
    nobody else would get its messages.
    """
    if _Worker.pid is not None and _Worker.pid == os.getppid():
        detach(descriptor for descriptor, what in open_connections().items() if what not in _Worker.connections)


os.register_at_fork(before=_before_fork, after_in_child=_close_inherited)

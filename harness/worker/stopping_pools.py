"""Make Celery's pools end a task's statements before they stop the task, and before they report that."""

import signal
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any

import billiard.pool
from billiard.common import TERM_SIGNAL

from harness.db.cancel import WaitLimit, end_statements
from harness.worker.suspension import Suspender, log_surviving_statement

#: Other signals, such as that of a soft time limit, let the task continue.
_FATAL = (None, TERM_SIGNAL, signal.SIGTERM, signal.SIGKILL)
#: Seconds between SIGTERM and SIGKILL at a hard time limit, as in billiard.
_GRACE = 0.1


def extend_prefork(base: Any, suspender: Suspender) -> type:
    """Return a subclass of one of billiard's pools."""
    limit = WaitLimit()

    @contextmanager
    def without_statements(processes: list[Any], pid: int) -> Iterator[bool]:
        """Yield whether the process is suspended."""
        if not any(process.pid == pid and process.exitcode is None for process in processes):
            yield False
            return
        with suspender.suspend(pid) as suspension:
            limit.wait(suspension.end_statements)
            yield suspension.is_answered

    class TimeoutHandler(base.TimeoutHandler):  # type: ignore[misc]
        _is_suspended = False
        #: The suspended process that has been sent SIGTERM.
        _survivor: Any = None

        def on_hard_timeout(self, job: Any) -> None:
            self._survivor = None
            if job.ready():
                return
            with without_statements(self.processes, job._worker_pid) as is_suspended:
                self._is_suspended = is_suspended
                super().on_hard_timeout(job)
            if (process := self._survivor) is not None:
                process._popen.wait(timeout=_GRACE)
                with without_statements(self.processes, process.pid):  # the task's cleanup may have begun another
                    super()._trywaitkill(process)

        def _trywaitkill(self, process: Any) -> None:
            if not self._is_suspended:
                super()._trywaitkill(process)
                return
            self._survivor = process
            with suppress(OSError):
                process.terminate()

    class Pool(base):  # type: ignore[misc]
        def terminate_job(self, pid: int, sig: int | None = None) -> None:
            with without_statements(self._pool if sig in _FATAL else [], pid):
                super().terminate_job(pid, sig)

    Pool.TimeoutHandler = TimeoutHandler
    return Pool


def extend_soft_limit(**_: Any) -> None:
    """Make a pool process's soft time limit end the statement that it interrupts. Receives `worker_process_init`.

    psycopg 3 abandons that statement without cancelling it. psycopg2 runs no signal handler until its statement ends.
    """
    raise_timeout = billiard.pool.soft_timeout_sighandler

    def on_soft_limit(number: int, top: FrameType | None) -> None:
        frames = [each for each in _list_frames(top) if str(each.f_globals.get("__name__")).startswith("psycopg")]
        if not end_statements(partial(_list_variables, frames)):
            log_surviving_statement("a task at its soft time limit")
        raise_timeout(number, top)

    billiard.pool.soft_timeout_sighandler = on_soft_limit  # billiard installs it after the signal


def extend_gevent(pool: Any) -> None:
    """Extend a started gevent pool. Its tasks can be stopped during a statement if their driver yields."""
    import gevent  # type: ignore[import-untyped]

    spawn: Callable[..., Any] = pool._quick_put
    terminate: Callable[..., None] = pool.terminate_job
    limit = WaitLimit()

    def end_statements_of(greenlet: Any) -> None:
        frames = _list_frames(getattr(greenlet, "gr_frame", None))
        if not limit.wait(partial(end_statements, partial(_list_variables, frames))):
            gevent.spawn(log_surviving_statement, "a stopped task")  # the hub must not wait for a handler's lock

    class Timeout(gevent.Timeout):  # type: ignore[misc]
        def _on_expiration(self, greenlet: Any, error: BaseException) -> None:
            end_statements_of(greenlet)
            super()._on_expiration(greenlet, error)

    def spawn_with_timeout(*args: Any, **options: Any) -> Any:
        return spawn(*args, **options | ({"Timeout": Timeout} if options.get("timeout") else {}))

    def terminate_job(pid: int, signal: Any = None) -> None:
        end_statements_of(pool._pool_map.get(pid))
        terminate(pid, signal)

    pool._quick_put = spawn_with_timeout
    pool.terminate_job = terminate_job


def _list_frames(top: FrameType | None) -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(top)] if top else []


def _list_variables(frames: Iterable[FrameType]) -> list[object]:
    """Return the local variables of a waiting task, which include the connection that it waits for."""
    return [*{id(value): value for frame in frames for value in frame.f_locals.values()}.values()]

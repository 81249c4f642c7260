"""Tell the children of `multiprocessing` which job they work for, so that its rules on writes and sends apply there.

Only a forked child inherits the job, and a pool's children serve many tasks. So the job travels with each call.
"""

from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial, wraps
from multiprocessing.pool import Pool, ThreadPool
from multiprocessing.process import BaseProcess
from typing import Any

from harness.core.run_once import run_once
from harness.jobs.send.outside_sends import PARENT_MAY_SEND, may_send_at_once, watch_sends
from harness.transaction.misuse.parent import ParentJob
from harness.transaction.misuse.threads import find_thread_context
from harness.transaction.transaction import CURRENT, HANDLER

_POOL_METHODS = ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered")
#: The modules whose processes, such as a pool's workers, serve any caller.
_SERVERS = ("multiprocessing.pool", "multiprocessing.managers", "concurrent.futures.process")


@dataclass(frozen=True)
class _Call:
    """A function that a child calls for `job`. That is None in `job.outside_transaction()`."""

    function: Callable[..., Any]
    job: ParentJob | None = None
    may_send: bool = False

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        watch_sends()
        watch_processes()
        with CURRENT.set(self.job and self.job.find_transaction()), PARENT_MAY_SEND.set(self.may_send):
            return self.function(*args, **kwargs)


@run_once
def watch_processes() -> None:
    """Wrap the methods that hand work to another process. They change nothing outside a job's handler."""
    start: Any = BaseProcess.start
    submit: Any = ProcessPoolExecutor.submit

    @wraps(start)
    def start_for_job(process: Any) -> None:
        is_server = getattr(getattr(process, "_target", None), "__module__", None) in _SERVERS
        # Not the bound method, which is pickled by a name that a decorator may have changed.
        run = None if is_server else _bind(vars(process).get("run") or partial(_run, process))
        if not isinstance(run, _Call):
            start(process)
            return
        process.run = run
        try:
            start(process)
        finally:
            del process.run  # it refers to the process

    @wraps(submit)
    def submit_for_job(
        executor: ProcessPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        return submit(executor, _bind(function), *args, **kwargs)

    BaseProcess.start = start_for_job  # type: ignore[method-assign,assignment]
    ProcessPoolExecutor.submit = submit_for_job  # type: ignore[method-assign,assignment]
    for name in _POOL_METHODS:
        setattr(Pool, name, _wrap_pool_method(getattr(Pool, name)))


def _run(process: BaseProcess) -> None:
    type(process).run(process)


def _wrap_pool_method(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call_for_job(pool: Pool, func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return method(pool, func if isinstance(pool, ThreadPool) else _bind(func), *args, **kwargs)

    return call_for_job


def _bind(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return `function`, with the job that the caller works for, if any."""
    thread = find_thread_context()
    transaction = thread[CURRENT] if thread else CURRENT.get()
    if transaction is not None and transaction.is_repeatable:
        return _Call(function, ParentJob.describe(transaction), may_send_at_once(thread))
    # A pool that the handler has forked would otherwise take the call for part of the job's transaction.
    return function if HANDLER.get() is None else _Call(function)

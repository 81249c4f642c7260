"""Tell the children of `multiprocessing` which job they work for, so that its rules on writes and sends apply there.

Only a forked child inherits the job, and a pool's children serve many tasks. So the job travels with each call.
"""

from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial, wraps
from multiprocessing.context import BaseContext
from multiprocessing.pool import Pool, ThreadPool
from multiprocessing.process import BaseProcess
from typing import Any
lazy from multiprocessing import forkserver

from harness.core.run_once import run_once
from harness.jobs.send.outside_sends import PARENT_MAY_SEND, may_send_at_once
from harness.jobs.send.send_task import wrap_send_task
from harness.transaction.misuse.parent import ParentJob
from harness.transaction.misuse.threads import find_thread_context
from harness.transaction.transaction import CURRENT, HANDLER

_POOL_METHODS = ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered")
#: The modules whose processes, such as a pool's workers, serve any caller.
_SERVERS = (
    "multiprocessing.pool",
    "multiprocessing.managers",
    "concurrent.futures.process",
    "loky.process_executor",
    "joblib.externals.loky.process_executor",
)


@dataclass(frozen=True)
class _Call:
    """A function that a child calls for `job`. That is None in `job.outside_transaction()`."""

    function: Callable[..., Any]
    job: ParentJob | None = None
    may_send: bool = False

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        watch_processes()
        with CURRENT.set(self.job and self.job.find_transaction()), PARENT_MAY_SEND.set(self.may_send):
            return self.function(*args, **kwargs)


@run_once
def watch_processes() -> None:
    """Wrap the methods that hand work to another process. They check nothing outside a job's handler."""
    wrap_send_task()  # a spawned child need not have defined a job
    start: Any = BaseProcess.start
    submit: Any = ProcessPoolExecutor.submit

    @wraps(start)
    def start_for_job(process: Any) -> None:
        if HANDLER.get() is not None or find_thread_context() is not None:
            _preload_in_fork_server()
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
    def submit_for_job(executor: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return submit(executor, _bind_for_pool(function, executor._mp_context), *args, **kwargs)

    BaseProcess.start = start_for_job  # type: ignore[method-assign,assignment]
    ProcessPoolExecutor.submit = submit_for_job  # type: ignore[method-assign]
    for name in _POOL_METHODS:
        setattr(Pool, name, _wrap_pool_method(getattr(Pool, name)))


def _preload_in_fork_server() -> None:
    """Have a fork server that has yet to start import the harness, which would take each of its children a second."""
    server: Any = vars(forkserver)["_forkserver"]
    if __name__ not in server._preload_modules:
        server._preload_modules = [*server._preload_modules, __name__]


def _run(process: BaseProcess) -> None:
    type(process).run(process)


def _wrap_pool_method(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call_for_job(pool: Any, func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return method(pool, func if isinstance(pool, ThreadPool) else _bind_for_pool(func, pool._ctx), *args, **kwargs)

    return call_for_job


def _bind_for_pool(function: Callable[..., Any], context: BaseContext) -> Callable[..., Any]:
    """Like `_bind`. A forked pool may have inherited a job, so a call for no job has to say so."""
    bound = _bind(function)
    if bound is function and context.get_start_method() == "fork":
        return _Call(function)
    return bound


def _bind(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return `function`, with the job that the caller works for, if any."""
    thread = find_thread_context()
    transaction = thread[CURRENT] if thread else CURRENT.get()
    if transaction is not None and transaction.is_repeatable:
        return _Call(function, ParentJob.describe(transaction), may_send_at_once(thread))
    return function if HANDLER.get() is None else _Call(function)

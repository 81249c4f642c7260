"""Find the job for which a thread works. Python has no hook for a new thread, whose context is usually empty."""

import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from functools import partial, wraps
from typing import Any
lazy from concurrent.futures import InterpreterPoolExecutor

from harness.core.run_once import run_once
from harness.transaction.transaction import CURRENT, JobTransaction

_CONTEXT = "harness_context"


@run_once
def watch_threads() -> None:
    """Have each thread and executor task that a handler starts remember the handler's context."""
    start: Any = threading.Thread.start
    submit: Any = ThreadPoolExecutor.submit

    @wraps(start)
    def start_for_job(thread: threading.Thread) -> None:
        vars(thread)[_CONTEXT] = _capture()
        if sys.flags.thread_inherit_context:  # the thread may outlive this job, and work for others
            _copy_application_context().run(start, thread)
        else:
            start(thread)

    @wraps(submit)
    def submit_for_job(executor: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        context = _capture()
        if context and not isinstance(executor, InterpreterPoolExecutor):  # which cannot be sent a context
            function = partial(_run_for, context, function)
        return submit(executor, function, *args, **kwargs)

    threading.Thread.start = start_for_job  # type: ignore[method-assign,assignment]
    ThreadPoolExecutor.submit = submit_for_job  # type: ignore[method-assign,assignment]


def find_thread_context() -> Context | None:
    """Return the context of the running handler that this thread works for, unless the thread has left its job."""
    context: Context | None = vars(threading.current_thread()).get(_CONTEXT)
    transaction = context and context[CURRENT]
    return context if transaction and transaction.is_running and not has_own_context() else None


def has_own_context() -> bool:
    """Return whether the calling code has left its job, or has a copy of a running handler's context."""
    if CURRENT not in copy_context():
        return False
    transaction = CURRENT.get()
    return transaction is None or transaction.is_running


def find_starting_transaction() -> JobTransaction | None:
    """Return the transaction of the handler that this thread works for, even if the thread has left it."""
    context: Context | None = vars(threading.current_thread()).get(_CONTEXT)
    return context[CURRENT] if context else None


def _capture() -> Context | None:
    return find_thread_context() or (copy_context() if CURRENT.get() else None)


def _copy_application_context() -> Context:
    """Return a copy of the current context without the harness's variables."""
    copied = Context()
    for variable, value in copy_context().items():
        if not variable.name.startswith("harness_"):
            copied.run(variable.set, value)
    return copied


def _run_for(context: Context, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    attributes = vars(threading.current_thread())
    attributes[_CONTEXT] = context
    try:
        return function(*args, **kwargs)
    finally:
        attributes[_CONTEXT] = None

"""Notice the exceptions that a tracked task logs.

A handler or a record factory would miss those of disabled loggers. Every logging call asks `Logger.isEnabledFor` first,
whatever the configuration, so that is the method to watch.
"""

import logging
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache
from types import FrameType

from celery.exceptions import TaskPredicate

from harness.features.tracking.stack import is_in_body


class ErrorLog:
    """Watch one run for an exception that its body logs at ERROR or above.

    Args:
        report: Called with the first such exception.
        start: The frame that calls Celery's tracer.
    """

    def __init__(self, report: Callable[[BaseException], None], start: FrameType) -> None:
        _watch_loggers()
        self._report = report
        self._start: FrameType | None = start
        self._outer = sys.exception()  # the worker may have started the task while it handled an error of its own
        _LOGS.set((*_LOGS.get(), self))

    def add(self, error: BaseException) -> None:
        # A task that catches `Retry` has already been sent again.
        if (
            self._start
            and error is not self._outer
            and not isinstance(error, TaskPredicate)
            and is_in_body(self._start)
        ):
            self._start = None
            self._report(error)

    def close(self) -> None:
        self._start = None
        _LOGS.set(tuple(log for log in _LOGS.get() if log is not self))


_LOGS: ContextVar[tuple[ErrorLog, ...]] = ContextVar("harness_error_logs", default=())


@cache
def _watch_loggers() -> None:
    is_enabled_for = logging.Logger.isEnabledFor

    def isEnabledFor(self: logging.Logger, level: int) -> bool:
        if (logs := _LOGS.get()) and level >= logging.ERROR and (error := _find_error(sys._getframe(1))) is not None:
            for log in logs:
                log.add(error)
        return is_enabled_for(self, level)

    logging.Logger.isEnabledFor = isEnabledFor  # type: ignore[method-assign]


def _find_error(caller: FrameType) -> BaseException | None:
    """Return the exception that was passed to the logging call, or else the one that is being handled."""
    if caller.f_code.co_name == "isEnabledFor" and caller.f_back:  # a LoggerAdapter's
        caller = caller.f_back
    if caller.f_globals is not vars(logging):
        return None  # only a question
    call = caller.f_locals
    given = call.get("kwargs", {}).get("exc_info")
    values = (*(given if isinstance(given, tuple) else [given]), call.get("msg"), *call.get("args", ()))
    # type() rather than isinstance(), which would evaluate lazy proxies.
    return next((value for value in values if issubclass(type(value), BaseException)), sys.exception())

"""Recognise the writes of a log handler. They only record the job's work, so a retry may repeat them."""

import logging
from contextvars import ContextVar
from functools import wraps
from typing import Any

from harness.core.run_once import run_once

#: Whether the running code was called by `logging.Handler.handle`.
IN_LOG_HANDLER: ContextVar[bool] = ContextVar("harness_in_log_handler", default=False)


@run_once
def watch_log_handlers() -> None:
    """Have every log handler set `IN_LOG_HANDLER` while it emits a record."""
    handle: Any = logging.Handler.handle

    @wraps(handle)
    def handle_marked(handler: logging.Handler, record: logging.LogRecord) -> Any:
        token = IN_LOG_HANDLER.set(True)
        try:
            return handle(handler, record)
        finally:
            IN_LOG_HANDLER.reset(token)

    logging.Handler.handle = handle_marked  # type: ignore[method-assign,assignment]

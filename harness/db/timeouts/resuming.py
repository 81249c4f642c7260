"""Wait for a suspended server, which accepts a connection and answers only once it has resumed."""

import logging
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

log = logging.getLogger("harness")

#: Seconds.
RESUME_TIMEOUT = 60
WAITS_FOR_RESUME: ContextVar[bool] = ContextVar("harness_waits_for_resume", default=False)


class DefaultTimeout(int):
    """A `connect_timeout` that the harness has chosen, and that no setting or listener of the user has replaced."""


@contextmanager
def wait_for_resume(*, enabled: bool = True) -> Iterator[None]:
    """Give the connections that the block opens `RESUME_TIMEOUT`, unless the user has set a timeout."""
    with WAITS_FOR_RESUME.set(enabled):
        yield


def connect_when_resumed(connect: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Call a dialect's `connect`. Inside `wait_for_resume`, call it again after a timeout.

    The first try keeps the short timeout, so that libpq soon passes over a silent address if there is another.
    """
    timeout = options.get("connect_timeout")
    if not (WAITS_FOR_RESUME.get() and isinstance(timeout, DefaultTimeout)):
        return connect(*arguments, **options)
    if chosen := os.environ.get("PGCONNECT_TIMEOUT"):
        return connect(*arguments, **options | {"connect_timeout": chosen})
    began = time.monotonic()
    try:
        return connect(*arguments, **options)
    except Exception:
        waited = time.monotonic() - began
        if not timeout - 1 <= waited < RESUME_TIMEOUT:  # libpq before 17 counts whole seconds
            raise
    log.warning("PostgreSQL has not answered yet. Waiting up to %d s, in case it is resuming.", RESUME_TIMEOUT)
    silent_addresses = max(1, round(waited / timeout))  # the timeout applies to each
    return connect(*arguments, **options | {"connect_timeout": math.ceil((RESUME_TIMEOUT - waited) / silent_addresses)})

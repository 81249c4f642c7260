"""Turn an exception that escapes a pool function into a result.

Only the prefork pool has an error callback. The thread pool keeps the exception in a future that is never read, which
would leave the message unacknowledged for as long as the worker runs.
"""

import logging
import traceback
from collections.abc import Callable
from typing import Any

from celery.exceptions import WorkerShutdown, WorkerTerminate
from sqlalchemy.exc import TimeoutError as PoolTimeout

from harness.core.errors import Unrecorded
from harness.core.text import safe_repr, safe_str
from harness.db.errors import DatabaseUnavailable, causes, sqlstate
from harness.failures.failure import Failure, Kind
from harness.worker.pool.child import Reply
from harness.worker.pool.hooks import pool_is_ending

log = logging.getLogger("harness")

#: The class of the errors whose message quotes a value.
_DATA_EXCEPTION = "22"


def run_guarded(function: Callable[..., tuple[int, Reply, float]], *args: Any) -> tuple[int, Reply | Failure, float]:
    """Call `trace_job` or `record_message`. Raise only if the process or the worker is shutting down."""
    try:
        return function(*args)
    except (Unrecorded, DatabaseUnavailable, PoolTimeout) as error:  # an outage does not use up an attempt
        return 0, Reply("unrecorded", str(error), held=True), 0.0
    except BaseException as error:
        if pool_is_ending(error) or isinstance(error, WorkerShutdown | WorkerTerminate):
            raise
        name = type(error).__name__
        frame = traceback.extract_tb(error.__traceback__)[-1]
        log.error("Unexpected %s outside a job's handler (%s:%s)%s", name, frame.filename, frame.lineno, _quote(error))
        return 0, Failure(Kind.crashed, name, safe_str(error) or safe_repr(error)), 0.0


def _quote(error: BaseException) -> str:
    """Return the first line of PostgreSQL's message, if there is one. Any other text may quote the payload."""
    if (cause := next(filter(sqlstate, causes(error)), None)) is None:
        return ""
    code = sqlstate(cause)
    text = safe_str(getattr(cause, "orig", cause)).strip().partition("\n")[0]
    return f": SQLSTATE {code}" if code.startswith(_DATA_EXCEPTION) else f": {text} (SQLSTATE {code})"

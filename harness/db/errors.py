"""Classify database errors."""

from sqlalchemy.exc import DBAPIError, InterfaceError, OperationalError

from harness.core.errors import HarnessError

#: SQLSTATE prefixes of a server that cannot serve any job: connection exceptions, operator intervention, insufficient
#: resources, system errors, a read-only server and transaction timeouts.
UNAVAILABLE_SQLSTATES = ("08", "57P", "53", "58", "25006", "25P03", "25P04")
#: serialization_failure and deadlock_detected: the same transaction may succeed when it is run again.
RETRYABLE_SQLSTATES = ("40001", "40P01")


class DatabaseUnavailable(HarnessError):
    """PostgreSQL is unreachable or cannot serve requests. This never consumes a job's attempts."""


def sqlstate(error: BaseException) -> str:
    """Return the five-character SQLSTATE of a database error, or an empty string."""
    return str(getattr(getattr(error, "orig", None), "pgcode", None) or "")


def is_lock_timeout(error: BaseException) -> bool:
    """Return whether PostgreSQL gave up waiting for a lock."""
    return isinstance(error, DBAPIError) and sqlstate(error) == "55P03"


def is_unavailable(error: BaseException) -> bool:
    """Return whether the error comes from an outage rather than from the statement."""
    if not isinstance(error, DBAPIError):
        return False
    if code := sqlstate(error):
        return code.startswith(UNAVAILABLE_SQLSTATES)
    return error.connection_invalidated or isinstance(error, (OperationalError, InterfaceError))

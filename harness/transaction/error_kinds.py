"""Determine what an error means for a job's transaction, and whether its connection can be used again."""

from harness.core.errors import TransactionRefused
from harness.db import errors
from harness.db.dbapi.drivers import is_lost
from harness.db.errors import ErrorKind, causes, sqlstate
from harness.transaction.transaction import JobTransaction


def classify_error(transaction: JobTransaction, error: BaseException) -> ErrorKind:
    """Return the kind of `error`, and mark an unfit connection to be discarded. Call it before rolling back."""
    guard = transaction.guard
    code = next(filter(None, map(sqlstate, causes(error))), "")
    ours = any(cause is guard.error for cause in causes(error))  # the handler may use other databases
    if is_lost(transaction.raw):
        transaction.discard = True
        return ErrorKind.DISCONNECTED
    if code == errors.LOCK_NOT_AVAILABLE:
        return ErrorKind.LOCK_TIMEOUT
    if code in errors.RETRYABLE_SQLSTATES:
        return ErrorKind.RETRYABLE
    if any(map(guard.tripwire.was_denied, causes(error))):
        transaction.discard = True  # the retry looks the privileges up again
    cannot_write = ours and errors.is_unwritable(error) and not isinstance(error, TransactionRefused)
    if cannot_write or any(map(guard.tripwire.was_removed, causes(error))):
        transaction.discard = True
        return ErrorKind.READ_ONLY
    return ErrorKind.OUT_OF_RESOURCES if ours and code.startswith("53") else ErrorKind.OTHER

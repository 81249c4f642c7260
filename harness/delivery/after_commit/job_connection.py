"""Run a short transaction of the harness on a job's connection, between a checkpoint and the job's next transaction."""

from collections.abc import Callable
from contextlib import suppress

from harness.db.dbapi.direct import DirectSql
from harness.transaction.transaction import JobTransaction


def commit_between(transaction: JobTransaction, write: Callable[[DirectSql], object]) -> None:
    """Call `write` and commit. No session takes part, so the application's listeners see nothing of it."""
    guard = transaction.guard
    guard.begin()
    try:
        write(DirectSql(transaction.raw, transaction.engine, lambda: transaction.session))
        guard.start_commit()
        transaction.raw.commit()
    except BaseException:
        guard.reset()
        with suppress(Exception):  # the job's next statement reports a broken connection
            transaction.raw.rollback()
        guard.reset()
        raise

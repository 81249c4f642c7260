"""Hand a job's transaction to its handler, and take it back when the handler returns or asks for a commit.

Each time, the steps are the same: `resume`, the handler's code, `finish`, `settle` and `verify`.
"""

from collections.abc import Callable
from typing import Any

from sqlalchemy.orm import Session

from harness.core.errors import TransactionRefused
from harness.db.dbapi.drivers import guard_driver
from harness.db.guard import ENDED
from harness.transaction.changes import Changes
from harness.transaction.transaction import CURRENT, HANDLER, JobTransaction


def call_handler[T](transaction: JobTransaction, handler: Callable[[Any, Any], T], job: Any) -> T:
    """Call `handler(session, job)` under the guard, flush its changes and verify that they can be committed.

    On an application's connection `session` may be None: a handler that needs one calls `JobTransaction.inject`.
    """
    guard = transaction.guard
    token = CURRENT.set(transaction)
    outer = HANDLER.set(transaction)
    transaction.callbacks.job = job
    earlier = transaction.observer.count_callbacks() if transaction.observer and transaction.options.shared else 0
    try:
        is_proxied = transaction.driver is not transaction.raw  # the harness's own connections guard themselves
        unguard = guard_driver(transaction.driver, guard) if is_proxied else None
        try:
            transaction.resume()
            result = handler(transaction.opened_session, job)
            transaction.finish()
            transaction.settle(implicit=True)
            if transaction.returned is not None:
                transaction.restore_returned()
        finally:
            if unguard:
                unguard()
        if not guard.read_only or guard.violation is not None:  # or nothing is left to commit
            transaction.verify()
        _find_callbacks(transaction, earlier)
        if transaction.detector:
            transaction.detector.after_handler()
        return result
    except Exception as error:
        if (explained := transaction.explain(error)) is not error:
            raise explained from error
        raise
    finally:
        transaction.returned = None
        transaction.changes = Changes()
        transaction.leave_handler()
        HANDLER.reset(outer)
        CURRENT.reset(token)


def call_shared_handler[T](transaction: JobTransaction, handler: Callable[[Session, Any], T], job: Any) -> T:
    """Like `call_handler`, for one of several jobs in the transaction. The job gets a session of its own."""
    main = transaction.session
    connection = transaction.connection
    options = connection.get_execution_options()
    transaction.opened_session = transaction.session_class(
        connection, expire_on_commit=False, join_transaction_mode="rollback_only"
    )

    def call_and_commit(session: Session, job: Any) -> T:
        result = handler(session, job)
        transaction.finish()
        (transaction.observer or transaction.observe()).defer_after_commit(session)
        Session.commit(session)  # runs before_commit listeners, but does not reach the connection
        return result

    callbacks = transaction.callbacks
    try:
        earlier = len(callbacks.queue)
        result = call_handler(transaction, call_and_commit, job)
        callbacks.queue[earlier:] = map(callbacks.bind, callbacks.queue[earlier:])
    finally:
        transaction.opened_session = main
        connection._execution_options = options
    transaction.end_shared_call()
    return result


def pause_handler(transaction: JobTransaction) -> None:
    """Take the transaction back from the handler for `job.commit()` or `job.checkpoint()`."""
    if not transaction.guard.active:  # the caller is a thread that has outlived the handler
        raise TransactionRefused(ENDED)
    if transaction.soft_limit is not None:
        transaction.soft_limit.raise_swallowed()
    if transaction.is_in_savepoint():
        raise TransactionRefused(
            "job.commit() and job.checkpoint() cannot be called inside begin_nested() or atomic(). Call them "
            "after that block."
        )
    if transaction.check_pause is not None:
        transaction.check_pause()
    transaction.finish()
    transaction.settle(implicit=False)
    transaction.verify()
    _find_callbacks(transaction)
    transaction.leave_handler()
    transaction.finishing = False
    if transaction.detector:
        transaction.detector.after_pause()
    transaction.observe().after_pause()


def _find_callbacks(transaction: JobTransaction, earlier: int = 0) -> None:
    """Note whether the running job has callbacks, besides the `earlier` ones of the jobs before it."""
    observer = transaction.observer
    if (observer and observer.count_callbacks() > earlier) or transaction.has_commit_listeners():
        transaction.note_callback()

"""Keep the writes of a call that has raised from committing, if a decorator or base class catches its error."""

from collections.abc import Iterator
from contextlib import contextmanager

from harness.core.errors import Cancelled, TransactionRefused
from harness.transaction.changes import WrappedCall
from harness.transaction.observer import get_observer
from harness.transaction.transaction import JobTransaction

_CAUGHT = (
    "A decorator or base class caught this error after the handler had written, so the attempt is rolled back. To go "
    "on after it, put the handler's work in `with session.begin_nested():` or Django's `atomic()`."
)
_NO_COMMIT = "This attempt cannot commit, because it holds the writes of an earlier call that has raised."
_EXITS = (GeneratorExit, KeyboardInterrupt, SystemExit)


@contextmanager
def follow_call(transaction: JobTransaction) -> Iterator[None]:
    """Record what the block writes, and keep that record if it raises."""
    changes = transaction.changes
    changes.forget_errors()
    call = WrappedCall(transaction.list_unflushed())
    statements = transaction.guard.seen.statements
    changes.calls.append(call)
    try:
        yield
    except BaseException as error:  # a timeout arrives as a cancellation
        may_query = not isinstance(error, _EXITS) and transaction.guard.seen.statements > statements
        if may_query and _has_written_in_function(transaction):
            changes.note_write()
        call.left = transaction.list_unflushed() - call.found
        call.error = error
        raise
    finally:
        if call.error is None:
            changes.calls.remove(call)


def _has_written_in_function(transaction: JobTransaction) -> bool:
    """Ask the server for a write that no statement has shown. After one that did show, its locks prove nothing."""
    seen = transaction.guard.seen
    return seen.called_function and not seen.wrote and bool(get_observer(transaction).inspector.read_locks().written)


def find_caught_error(transaction: JobTransaction) -> BaseException | None:
    """Return the error of a call whose writes have not been undone. It also prevents any later commit."""
    calls = transaction.changes.calls
    for call in [call for call in calls if call.error is not None]:
        calls.remove(call)
        if call.error and (call.first_write is not None or call.left & transaction.list_unflushed()):
            error = _as_failure(call.error)
            if _CAUGHT not in getattr(error, "__notes__", ()):
                error.add_note(_CAUGHT)
            transaction.guard.note_violation(TransactionRefused(_NO_COMMIT))
            return error
    return None


def _as_failure(error: BaseException) -> BaseException:
    """Return an error that fails only the attempt. Raising a cancellation or an exit again would end more than that."""
    if isinstance(error, Exception | Cancelled):
        return error
    failure = InterruptedError(f"The handler was interrupted by {type(error).__name__}, for example for a timeout.")
    failure.__cause__ = error
    return failure

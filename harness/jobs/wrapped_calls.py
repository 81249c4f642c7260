"""Follow the calls whose errors a decorator or base class may catch, so that no write or external effect repeats."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from harness.core.errors import Cancelled, OutcomeUnknown, TransactionRefused
from harness.core.text import safe_str, type_name
from harness.delivery.types import External
from harness.transaction.changes import WrappedCall
from harness.transaction.misuse.detector import get_detector
from harness.transaction.transaction import JobTransaction
from harness.transaction.writes import list_unflushed

_CAUGHT = (
    "A decorator or base class caught this error after the handler had written, so the attempt is rolled back. To go "
    "on after it, put the handler's work in `with session.begin_nested():` or Django's `atomic()`."
)
_NO_COMMIT = "This attempt cannot commit, because it holds the writes of an earlier call that has raised."
_REPEATED = (
    "A decorator or base class was about to call the handler again after {}: {}. The job may have taken effect. If "
    "that error proves that it has not, list its class in retry=."
)
_EXITS = (GeneratorExit, KeyboardInterrupt, SystemExit)


@contextmanager
def follow_call(transaction: JobTransaction) -> Iterator[None]:
    """Record what the block writes, and keep that record if it raises."""
    changes = transaction.changes
    changes.forget_errors()
    call = WrappedCall(list_unflushed(transaction))
    statements = transaction.guard.seen.statements
    changes.calls.append(call)
    try:
        yield
    except BaseException as error:  # a timeout arrives as a cancellation
        may_query = not isinstance(error, _EXITS) and transaction.guard.seen.statements > statements
        if may_query and get_detector(transaction).inspector.has_written_in_function():
            changes.note_write()
        call.left = list_unflushed(transaction) - call.found
        call.error = error
        raise
    finally:
        if call.error is None:
            changes.calls.remove(call)


def find_caught_error(transaction: JobTransaction) -> BaseException | None:
    """Return the error of a call whose writes have not been undone. It also prevents any later commit."""
    calls = transaction.changes.calls
    for call in [call for call in calls if call.error is not None]:
        calls.remove(call)
        if call.error and (call.first_write is not None or call.left & list_unflushed(transaction)):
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


class RepeatStopped(BaseException):
    """Ends a wrapper's loop of retries, which would catch an `Exception` and go on."""


class ExternalCalls:
    """The calls of an external job's handler in one attempt.

    Attributes:
        refusal: The attempt's error, once a call has been stopped.
    """

    def __init__(self, external: External) -> None:
        self._external = external
        self._in_doubt: BaseException | None = None
        self.refusal: OutcomeUnknown | None = None

    @contextmanager
    def follow(self, writes: AbstractContextManager[None]) -> Iterator[None]:
        """Run the block inside `writes`, unless the outcome of an earlier one is unknown."""
        if (earlier := self._in_doubt) is not None:
            self.refusal = OutcomeUnknown(_REPEATED.format(type_name(earlier), safe_str(earlier)))
            self.refusal.__cause__ = earlier
            raise RepeatStopped
        try:
            with writes:
                yield
        except BaseException as error:
            if self._in_doubt is None and self._external.is_in_doubt(error):
                self._in_doubt = error
            raise

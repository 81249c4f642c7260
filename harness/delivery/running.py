"""The state of a running delivery, with one class for each stage, in order.

Every delivery creates these values. Their defaults are class attributes, because an `__init__` would cost a call each.
"""

from collections.abc import Callable
from typing import Any

from harness.failures.failure import Failure
from harness.outcomes.outcome import Completed, Outcome
from harness.transaction.types import ReturnedObjects


class StartHook:
    """The call of the task's `before_start`."""

    #: The request that the hook saw, with whatever it has stored there.
    request: Any = None
    #: The hook's exception, which keeps the attempt from calling the handler.
    error: BaseException | None = None


class HandlerRun:
    """The call of the handler."""

    is_called: bool = False
    error: BaseException | None = None
    #: Whether a handler with `atomic=False` has ended by raising `Ignore`.
    is_ignored: bool = False
    #: Whether the fence has the result that the callbacks need.
    is_result_kept: bool = True
    #: The values that the transaction has loaded, for the callbacks.
    loaded: ReturnedObjects | None = None
    #: Cleans up after a failed call, before the task's hooks run.
    after_failure: Callable[[], None] | None = None


class Decision:
    """The executor's progress towards a committed outcome."""

    is_begun: bool = False
    #: The job's result in a shared transaction. With one, the handler is not called again.
    attempted: Completed | Failure | None = None
    #: Whether PostgreSQL was unavailable for a while.
    is_held: bool = False
    #: None until it is committed.
    outcome: Outcome | None = None
    #: Why the message must not be acknowledged: the outcome is not committed, or a callback is unsent.
    unrecorded: BaseException | None = None


class Aftermath:
    """The steps that run once, after the commit."""

    has_sent_callbacks: bool = False
    #: Whether the failure or retry hooks have run.
    has_called_hooks: bool = False

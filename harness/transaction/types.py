"""The options and results of a `JobTransaction`, and the interfaces of the objects that follow it."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.db.statements import Traits


@dataclass(frozen=True, slots=True)
class Committed:
    """PostgreSQL has confirmed the commit."""


@dataclass(frozen=True, slots=True)
class RolledBack:
    """The commit failed with `error`."""

    error: BaseException


@dataclass(frozen=True, slots=True)
class Unknown:
    """The commit was not confirmed. Only the fence can show whether it took place."""

    error: BaseException


@dataclass(slots=True)
class TransactionOptions:
    """The job's part in its transaction.

    Attributes:
        task: The job's name, for messages.
        eager: Whether it may join the caller's transaction.
        shared: Whether several jobs run in the transaction. If it fails, each runs alone.
        external: Whether the job has `effects="external"`, so that no wrapper may see an error of its flush.
        on_callback_error: Called with the `Job` and the error when an after-commit callback fails.
        claim_callbacks: Called before a commit with each `Job` that has callbacks. Its result is called after them.
    """

    task: str = ""
    defer_commits: bool = False
    eager: bool = False
    on_callback_error: Callable[[Any, Exception], object] | None = None
    claim_callbacks: Callable[[Any, DirectSql], Callable[[], None]] | None = None
    shared: bool = False
    external: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class UnawaitedCall:
    """A call whose coroutine has to run before the transaction commits. `problem` is the error if it has not."""

    problem: str


class ReturnedObjects(Protocol):
    """The ORM objects that have kept their values through the job's commit, because its result may contain them."""

    def expired_again(self, *, with_models: bool) -> AbstractContextManager[None]:
        """Within the block, leave them as a plain task's commit would."""


class CoroutineLimit(Protocol):
    """The soft time limit of an async handler."""

    def raise_swallowed(self) -> None:
        """Raise a limit that has expired, but whose cancellation has not ended the handler."""


class TransactionObserver(Protocol):
    """Follows a transaction, to emulate the handler's own commits. It may fail the job. See `emulation`."""

    def before_statement(self, sql: str, traits: Traits) -> None:
        """A statement of the application has passed the guard."""

    def adopt_session(self, session: Session, *, is_new: bool = False) -> bool:
        """The handler uses a session, whose transaction `is_new` or not. Return whether the job commits it."""

    def owns_session(self, session: Session) -> bool:
        """Return whether a session is already known to belong to the job."""

    def check_rollback(self, session: Session) -> None:
        """A session has rolled back, but still has its changes."""

    def defer_after_commit(self, session: Session) -> Callable[[], None]:
        """Queue a session's `after_commit` listeners for the job's commit. Return a function that undoes this."""

    def count_callbacks(self) -> int:
        """Return a number that grows when the application's callbacks are found to wait for the commit."""

    def finish(self) -> None:
        """The handler's changes are flushed. Its decorators and base class may still be running."""

    def settle(self, *, implicit: bool) -> None:
        """Commit the application's open sessions into the job. `implicit`: the handler has not asked for it."""

    def after_pause(self) -> None:
        """The writes so far are verified, and the handler continues after their commit."""

    def before_commit(self) -> None: ...

    def before_callbacks(self) -> None: ...

    def before_rollback(self) -> None: ...

    def after_transaction(self) -> None:
        """`commit` or `rollback` is about to return."""


class TransactionDetector(Protocol):
    """Follows a transaction, to fail a job for the work that its handler does elsewhere. See `misuse`."""

    @property
    def is_job_over(self) -> bool:
        """Whether the job has told its child processes that it has ended."""

    def after_open(self) -> None:
        """The job has its connection, and has yet to use it."""

    def before_write(self) -> None:
        """A write of the application has passed the guard."""

    def finish(self) -> None:
        """The handler's changes are flushed. Its decorators and base class may still be running."""

    def verify(self) -> None:
        """Raise TransactionRefused, or give the guard a violation, if the writes must not be committed."""

    def after_pause(self) -> None:
        """The writes so far are verified, and the handler continues after their commit."""

    def after_handler(self) -> None:
        """The handler has returned, and its writes are verified."""

    def before_completion(self) -> None:
        """The COMMIT that completes the job is about to be sent."""

    def after_failed_completion(self) -> None:
        """That COMMIT was not confirmed, so a retry may follow."""

    def close(self) -> None:
        """The job has ended."""

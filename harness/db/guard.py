"""Watch the statements of a handler, and reject those that would separate its writes from the fence."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NoReturn

from harness.core.errors import TransactionRefused
from harness.core.text import bounded
from harness.db.errors import IN_FAILED_TRANSACTION
from harness.db.statements import Effect, inspect_sql

_MAX_ERROR_BYTES = 2_000
ENDED_BY_LISTENER = (
    "A SQLAlchemy listener tried to commit or roll back the job's transaction, which would separate the job's writes "
    "from its fence. Remove that call from any listener on the Session or Engine class."
)


@dataclass(slots=True)
class Guard:
    """The state of one job's transaction, as observed on its connection."""

    #: Application code is running.
    active: bool = False
    #: The transaction holds the fence, so it is protected from listeners even while no handler is running.
    fenced: bool = False
    #: The harness has asked for the COMMIT.
    committing: bool = False
    #: The server has confirmed it.
    committed: bool = False
    #: The transaction was rolled back underneath the handler, and the fence with it.
    ended: bool = False
    #: The handler called `job.commit()` and may only read.
    read_only: bool = False
    #: `job.commit()` or `job.checkpoint()` failed, so the handler no longer holds the fence.
    interrupted: bool = False
    used: bool = False
    wrote: bool = False
    set_local: bool = False
    session_changed: bool = False
    made_temp: bool = False
    #: The driver's exception that aborted the transaction. Later errors only report that it is aborted.
    error: BaseException | None = None
    #: Fails the job even if the handler catches it.
    violation: BaseException | None = None
    #: Callbacks to run before the handler's next statement.
    pending: list[Callable[[], object]] = field(default_factory=list)
    on_unlock: Callable[[], object] | None = None

    def check(self, sql: str) -> None:
        """Check and record a statement before it is sent. Raises TransactionRefused if the handler may not send it."""
        if not self.active:
            if self.fenced and inspect_sql(sql).effect is Effect.ends_transaction:
                raise TransactionRefused(ENDED_BY_LISTENER)
            return
        traits = inspect_sql(sql)
        if traits.effect is Effect.ends_transaction:
            reject(f"send {sql.strip()[:60]!r}")
        if self.interrupted and not traits.releases_lock:  # Django would run it in autocommit mode
            raise TransactionRefused(
                "This attempt ended in job.commit() or job.checkpoint(), so it cannot use the database any more."
            )
        if traits.writes and self.read_only:
            raise TransactionRefused(
                "job.commit() has completed this job, so it cannot write. Move the write before it."
            )
        self.run_pending()
        if traits.releases_lock and self.on_unlock is not None:
            self.on_unlock()
        self.used = True
        self.wrote |= traits.writes
        self.set_local |= traits.sets_local
        if traits.effect is Effect.changes_session:
            self.session_changed = True
            self.made_temp |= "temp" in sql.lower()

    def run_pending(self) -> None:
        """Run the queued callbacks in order."""
        pending, self.pending = self.pending, []
        try:
            for callback in pending:
                callback()
        except Exception as error:
            self.violation = self.violation or error  # the remaining callbacks are lost
            raise

    def check_commit(self) -> None:
        """Raise TransactionRefused if the COMMIT comes from the handler or a listener."""
        if self.active and not self.committing:
            reject("commit its connection")
        if self.fenced and not self.committing:
            raise TransactionRefused(ENDED_BY_LISTENER)

    def note_commit(self) -> None:
        """Record that the server has confirmed the COMMIT."""
        self.committed, self.active, self.fenced, self.error = True, False, False, None

    def note_error(self, error: BaseException) -> None:
        """Record an exception that the driver raised on this connection."""
        if (getattr(error, "pgcode", None) or getattr(error, "sqlstate", None)) != IN_FAILED_TRANSACTION:
            self.error = error

    def describe_error(self) -> str:
        """Return a sentence that names the error which aborted the transaction, or an empty string."""
        if self.error is None:
            return ""
        return f" The error was {type(self.error).__name__}: {bounded(str(self.error).strip(), _MAX_ERROR_BYTES)}"

    def fail(self, message: str) -> NoReturn:
        """Raise TransactionRefused, and fail the job even if the handler catches it."""
        error = TransactionRefused(message)
        self.violation = self.violation or error
        raise error


def rejection(action: str) -> str:
    """Return the error message for a handler that tries to control its own transaction."""
    return (
        f"The job's transaction belongs to the harness, which commits it with the fence, so the handler may not "
        f"{action}. Remove the call (session.flush() assigns IDs), or pass defer_commits=True to turn commits into "
        "savepoints. job.commit() completes the job early and job.checkpoint(state) commits progress. To undo part of "
        "the work, use `with session.begin_nested():` or Django's `atomic()`; to undo all of it, raise an exception."
    )


def reject(action: str) -> NoReturn:
    """Raise TransactionRefused for something that a handler may not do with its transaction."""
    raise TransactionRefused(rejection(action))

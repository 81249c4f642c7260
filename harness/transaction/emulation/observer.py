"""`JobObserver`: the emulation that a handler needs on any connection.

It keeps the state that after-commit callbacks refer to, and the locks and temporary tables that a commit of the handler
would have ended. `sessions` and `atomic_blocks` add what is particular to SQLAlchemy and to Django.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from sqlalchemy.orm import Session

from harness.core.errors import TransactionRefused
from harness.db.dbapi.drivers import TxStatus, get_status
from harness.db.statements import Traits
from harness.transaction.emulation.after_commit import defer_after_commit
from harness.transaction.emulation.session_state import KeptLocks, TempTables
from harness.transaction.guesses import Compared, Snapshot
from harness.transaction.misuse.detector import get_detector
from harness.transaction.misuse.inspector import Inspector
from harness.transaction.transaction import JobTransaction

_CHANGED_GLOBAL = (
    "has an after-commit callback that reads the global {}, and changed it afterwards. In a job the callback runs at "
    "the end, and would see the new value. Pass the value as an argument, use a ContextVar, or pass atomic=False."
)


class JobObserver:
    """The `TransactionObserver` that all adapters start from. No session of the application joins its transaction."""

    _kept_locks: KeptLocks | None = None
    _temp_tables: TempTables | None = None

    def __init__(self, transaction: JobTransaction) -> None:
        self.transaction = transaction
        self.guard = transaction.guard
        self.options = transaction.options
        #: Returns whether the handler is in what a plain task would commit as one transaction.
        self._is_in_block: Callable[[], bool] = lambda: True
        #: The state that the queued after-commit callbacks refer to.
        self._snapshots: list[Snapshot] = []

    # The methods of `TransactionObserver`.

    def before_statement(self, sql: str, traits: Traits) -> None:
        if self._temp_tables or traits.releases_lock or "commit" in traits.code:
            with self.transaction.lock:
                if self.transaction.can_query:
                    self._check_session_state(sql, traits)

    def adopt_session(self, session: Session, *, is_new: bool = False) -> bool:
        return False

    def owns_session(self, session: Session) -> bool:
        return False

    def check_rollback(self, session: Session) -> None:
        pass

    def defer_after_commit(self, session: Session) -> Callable[[], None]:
        return defer_after_commit(session, self.transaction.callbacks.queue, self._snapshots)

    def count_callbacks(self) -> int:
        return len(self._snapshots)

    def finish(self) -> None:
        pass

    def settle(self, *, implicit: bool) -> None:
        pass

    def after_pause(self) -> None:
        pass

    def before_commit(self) -> None:
        # A callback must see its own globals. If it would not, jobs that share the transaction run alone.
        for snapshot in self._snapshots:
            if name := snapshot.find_changed_global(by_anyone=self.options.shared):
                message = f"Job {self.options.task} {_CHANGED_GLOBAL.format(name)}"
                raise TransactionRefused(message)
        if self._kept_locks is not None:
            self._kept_locks.hand_over(self.transaction.raw.run)

    def before_callbacks(self) -> None:
        compared: Compared = {}
        while self._snapshots:
            self._snapshots.pop().settle(compared)

    def before_rollback(self) -> None:
        for snapshot in self._snapshots:
            if snapshot.recorded is not None:
                snapshot.recorded.stop_counting()
        # Kept locks have to be released while a pooler still assigns their connection to this job.
        if not self._kept_locks:
            return
        transaction = self.transaction
        transaction.discard = True
        with suppress(Exception):  # the rollback must follow, and the connection is discarded with its locks
            is_outermost = not (self.options.eager or transaction.database.test_connection)
            if get_status(transaction.raw) == TxStatus.FAILED and is_outermost:
                transaction.raw.run("ROLLBACK AND CHAIN")
            self._kept_locks.hand_over(transaction.raw.run)

    def after_transaction(self) -> None:
        pass

    # Called by the proxies that see the handler's actions.

    def note_commit(self) -> None:
        """Record a commit of the handler that the job's transaction has absorbed."""
        if self._temp_tables is not None:
            self._temp_tables.note_commit()

    @property
    def inspector(self) -> Inspector:
        return get_detector(self.transaction).inspector

    def report(self, problem: str, *, where: str = "") -> TransactionRefused:
        """Fail the job when its handler returns, because it has done what cannot be emulated."""
        return get_detector(self.transaction).reporter.report(problem, where=where)

    def reject(self, problem: str, *, where: str = "") -> NoReturn:
        """Like `report`, but also raise the error now."""
        raise self.report(problem, where=where)

    def _check_session_state(self, sql: str, traits: Traits) -> None:
        if traits.releases_lock and self.inspector.has_uncommitted_writes():
            self._keep_locks()
        if self._temp_tables is None:
            self._temp_tables = TempTables()
        in_block = self._is_in_block()
        if table := self._temp_tables.find_leftover(sql, traits, self.transaction.raw.run, in_block=in_block):
            self.reject(
                f"used the temporary table {table} again, which still has its rows: its ON COMMIT action waits for the "
                "job's commit. TRUNCATE it first, or pass atomic=False.",
            )

    def _keep_locks(self) -> None:
        self._kept_locks = self._kept_locks or KeptLocks()
        self._kept_locks.keep(self.transaction.raw.run)

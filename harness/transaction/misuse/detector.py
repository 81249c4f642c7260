"""`MisuseDetector`: the state of every check on one job, and the moment at which each runs."""

import os
from collections.abc import Callable
from functools import partial

from harness.transaction.misuse.foreign_locks import EARLY_UNLOCK, ForeignLocks
from harness.transaction.misuse.forks import ChildProcesses
from harness.transaction.misuse.inspector import Inspector
from harness.transaction.misuse.other_sessions import OtherSessions
from harness.transaction.misuse.reporter import MisuseReporter
from harness.transaction.misuse.routed_writes import OtherWrites
from harness.transaction.misuse.separate_commits import find_repeating_caller, reject_separate_commit
from harness.transaction.transaction import CURRENT, OUTSIDE, JobTransaction


class MisuseDetector:
    """The `TransactionDetector`. It passes each event of the transaction to the checks that need it."""

    foreign_locks: ForeignLocks | None = None
    #: The job whose retry would apply this one again under a new ID.
    _repeated_by: JobTransaction | None = None

    def __init__(self, transaction: JobTransaction) -> None:
        self.transaction = transaction
        self.inspector = Inspector(transaction)
        self.children = ChildProcesses(transaction.guard)
        self.reporter = MisuseReporter(transaction, self.children)
        self.other_writes = OtherWrites(transaction)
        self.other_sessions = OtherSessions(transaction, self.reporter, self.other_writes)
        #: For each other connection on which `once()` was called, whether that transaction is still open.
        self.fenced: dict[object, Callable[[], bool]] = {}

    @property
    def is_job_over(self) -> bool:
        return self.children.fork is not None and self.children.fork.is_over

    def note_new_id(self) -> None:
        """Record that this job was applied without an ID."""
        self._repeated_by = find_repeating_caller(self.transaction)

    def prepare_fork(self) -> None:
        """Set up what a child needs in order to check its own connections, and to fail the job."""
        self.children.share()
        self.inspector.prepare_fork()

    def after_open(self) -> None:
        if not self.transaction.options.eager:
            self.other_sessions.inherit()

    def before_write(self) -> None:
        if self.foreign_locks is not None:
            self.foreign_locks.note_write()

    def finish(self) -> None:
        self.other_sessions.find_uncommitted()

    def verify(self) -> None:
        if self.foreign_locks is not None and (where := self.foreign_locks.find_released()):
            self.reporter.report(EARLY_UNLOCK.format("another connection"), where=where)
        self.children.verify()
        self.other_sessions.report_lost_changes()
        self.other_writes.verify()
        if self._repeated_by is not None:
            reject_separate_commit(self.transaction, self._repeated_by, self.inspector)

    def after_pause(self) -> None:
        self.other_writes.commit()
        self.inspector.forget_writes()

    def after_handler(self) -> None:
        self.other_sessions.reject_uncommitted()
        self.other_writes.commit()

    def before_completion(self) -> None:
        self.children.dismiss()

    def after_failed_completion(self) -> None:
        self.children.recall()

    def close(self) -> None:
        if self.transaction.is_inherited:
            return
        if self.children.fork is not None:
            self.children.fork.end()
        self.other_sessions.leave()


def get_detector(transaction: JobTransaction) -> MisuseDetector:
    """Return the transaction's detector, creating it if necessary. Any thread may call this."""
    if isinstance(detector := transaction.detector, MisuseDetector):
        return detector
    with transaction.lock:
        if not isinstance(detector := transaction.detector, MisuseDetector):
            detector = transaction.detector = MisuseDetector(transaction)
        return detector


def _on_fork(action: Callable[[JobTransaction], None]) -> None:
    transaction = CURRENT.get() or OUTSIDE.get()
    if transaction is not None and transaction.is_joinable:
        action(transaction)


os.register_at_fork(
    before=partial(_on_fork, lambda transaction: get_detector(transaction).prepare_fork()),
    after_in_child=partial(_on_fork, lambda transaction: transaction.leave_to_parent()),
)

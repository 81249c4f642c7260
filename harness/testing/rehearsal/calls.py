"""One call of the handler under test, and the injection of its fault."""

import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, NoReturn, Protocol

from harness.core.errors import Permanent
from harness.db.dbapi.drivers import TxStatus, get_descriptor, get_status, unwrap
from harness.runtime import Runtime
from harness.schema.tables import tables_of
from harness.testing.failpoints import break_socket, die
from harness.testing.rehearsal.journal import Aborted, CallbackAdded, Called, CallEnded, Fired, Reached, WorkerJournal
from harness.testing.rehearsal.places import find_lines
from harness.testing.rehearsal.steps import FaultKind, FaultPlan, Flag, HandlerStep, SourceLine, StepPlace, StepPosition
from harness.transaction.misuse.bookkeeping import find_target, is_bookkeeping
from harness.transaction.transaction import CURRENT

#: The first words of PostgreSQL's command tags for statements that are not worth a fault, and for those that read.
_SAVEPOINT_TAGS = frozenset(("SAVEPOINT", "RELEASE", "ROLLBACK"))
_READING_TAGS = frozenset(
    ("", "SELECT", "SHOW", "SET", "RESET", "DECLARE", "FETCH", "CLOSE", "EXPLAIN", "LOCK", "BEGIN", "START", "COMMIT")
)


class PendingStatement(Protocol):
    """A statement that a library is about to send."""

    @property
    def sql(self) -> str:
        """Its text."""

    @property
    def raw(self) -> Any:
        """Its DBAPI connection."""

    def send(self) -> Any:
        """Send it, and return the library's result."""

    def fail(self) -> NoReturn:
        """Have PostgreSQL raise an error in its place."""

    def get_tag(self) -> str:
        """Return the command tag with which PostgreSQL has answered it, such as `UPDATE 1`."""


class RehearsedCall:
    """Counts the steps of one call, and injects the planned fault at the right one.

    A prefork process runs one task at a time, so the steps of all its threads belong to the call.
    """

    #: The latest call of a handler under test in this process.
    latest: RehearsedCall | None = None

    def __init__(self, job_id: str, task: Any, plan: FaultPlan, journal: WorkerJournal) -> None:
        self.job_id = job_id
        self._task: str = task.name
        self.package: str = task.__module__.partition(".")[0]
        self.transaction = CURRENT.get()
        self.is_in_handler = False
        self._internal_tables = _match_tables(Runtime.of(task.app).settings.schema_name)
        self._plan = plan
        self._fault = plan.read()
        self._journal = journal
        self._passes: Counter[StepPlace] = Counter()
        self._lock = threading.Lock()
        self.has_injected_error = False

    @classmethod
    def find(cls) -> RehearsedCall | None:
        """Return the call whose handler is running, or whose transaction is being flushed and committed."""
        call = cls.latest
        return call if call is not None and (call.is_in_handler or call._has_transaction) else None

    @property
    def _has_transaction(self) -> bool:
        return self.transaction is not None and self.transaction.guard.active

    def is_using(self, raw: Any) -> bool:
        """Return whether `raw` is the connection of the job's transaction, and application code is in control of it."""
        return self.transaction is not None and self._has_transaction and unwrap(raw) is unwrap(self.transaction.raw)

    def run(self, handler: Callable[[], Any]) -> Any:
        """Call the handler. Raises Permanent instead if the test has abandoned the job."""
        if self._plan.has(Flag.abandoned):
            raise Permanent("The rehearsal has stopped waiting for this job.")
        RehearsedCall.latest = self
        self._journal.add(Called(self.job_id, os.getpid(), self._task))
        self.is_in_handler = True
        has_returned = False
        try:
            result = handler()
            has_returned = True
        finally:
            self.is_in_handler = False
            self._journal.add(CallEnded(self.job_id, os.getpid(), has_returned and self.has_injected_error))
        self._hold_if_due(None)
        self._is_due(FaultKind.duplicate_after, None)  # tells the test which message to repeat
        if self._is_due(FaultKind.kill_after_handler, None):
            die()
        return result

    def send(self, statement: PendingStatement) -> Any:
        """Send one of the handler's statements, unless an error is due in its place."""
        position = self._reach(is_commit=False)
        if self._is_due(FaultKind.error, position) or self._is_lasting(position):
            self._note_error()
            statement.fail()
        self._cut_if_due(position, statement.raw)
        try:
            result = statement.send()
        except Exception:
            self._record(HandlerStep(position, writes=False, commits=False))
            raise
        if (verb := statement.get_tag().partition(" ")[0]) not in _SAVEPOINT_TAGS:
            writes = verb not in _READING_TAGS
            commits = (writes or verb == "COMMIT") and get_status(statement.raw) == TxStatus.IDLE
            is_internal = writes and self._is_internal(statement.sql)
            self._leave(HandlerStep(position, writes, commits, is_internal=is_internal))
        return result

    def _is_internal(self, sql: str) -> bool:
        return self._internal_tables.search(sql) is not None or is_bookkeeping(find_target(sql))

    def before_commit(self) -> Callable[[], None]:
        """Note that the harness is about to commit. Return a function to call once it has succeeded."""
        step = HandlerStep(self._reach(is_commit=True), writes=False, commits=True, can_fail=False)
        return lambda: self._leave(step)

    @contextmanager
    def committing(self, raw: Any, fail: Callable[[], NoReturn]) -> Iterator[None]:
        """Note a commit of the application that the block sends on `raw`. Call `fail` instead if an error is due."""
        position = self._reach(is_commit=True)
        if self._is_due(FaultKind.error, position):
            self._note_error()
            fail()
        self._cut_if_due(position, raw)
        yield
        self._leave(HandlerStep(position, writes=False, commits=True))

    def note_callback(self, lines: tuple[SourceLine, ...]) -> None:
        """Note an after-commit callback under the first of `lines`. A library's own has none."""
        if lines:
            self._journal.add(CallbackAdded(self.job_id, lines[0]))

    def _reach(self, *, is_commit: bool) -> StepPosition:
        place = StepPlace(is_commit, find_lines(self.package))
        with self._lock:
            self._passes[place] += 1
            position = StepPosition(place, self._passes[place])
        self._hold_if_due(position)
        if self._is_due(FaultKind.kill_before_commit, position) or self._is_due(FaultKind.kill_in_handler, position):
            die()
        return position

    def _leave(self, step: HandlerStep) -> None:
        self._record(step)
        if self._is_due(FaultKind.kill_after_commit, step.position):
            die()

    def _record(self, step: HandlerStep) -> None:
        if self._fault is None or step.writes or step.commits:  # a remedy needs no reads
            self._journal.add(Reached(self.job_id, step))

    def _note_error(self) -> None:
        self.has_injected_error = True
        self._journal.add(Aborted(self.job_id))

    def _is_due(self, kind: FaultKind, position: StepPosition | None) -> bool:
        """Return whether to inject the fault now. Of all calls in all processes, only one is told so."""
        fault = self._fault
        if fault is None or (fault.kind, fault.position) != (kind, position):
            return False
        if not fault.passed <= self._passes.keys() or not self._plan.claim(fault):
            return False
        self._journal.add(Fired(self.job_id))
        return True

    def _is_lasting(self, position: StepPosition) -> bool:
        """After its first strike, the error hits every pass: a run that resumes a loop counts its passes anew."""
        fault = self._fault
        if fault is None or fault.kind is not FaultKind.lasting_error or fault.position is None:
            return False
        if fault.position.place != position.place or self._plan.has(Flag.released):
            return False
        return self._is_due(fault.kind, position) or self._plan.has(Flag.fired)

    def _hold_if_due(self, position: StepPosition | None) -> None:
        """Wait while the test runs a duplicate or a second job."""
        if self._is_due(FaultKind.duplicate_during, position) or self._is_due(FaultKind.overlap, position):
            while not self._plan.has(Flag.released):
                time.sleep(0.005)

    def _cut_if_due(self, position: StepPosition, raw: Any) -> None:
        """Shut down the connection's socket, so that the driver raises what it would raise in an outage."""
        if self._is_due(FaultKind.lost_connection, position):
            self._note_error()
            break_socket(get_descriptor(raw))


@cache
def _match_tables(schema: str) -> re.Pattern[str]:
    """Return a pattern for the qualified name of any of the harness's tables."""
    names = "|".join(table.name for table in tables_of(schema).inbox.metadata.tables.values())
    return re.compile(rf'(?<!\w){re.escape(schema)}"?\."?({names})\b')

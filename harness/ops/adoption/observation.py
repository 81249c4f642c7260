"""Collect what one run of a tracked task does."""

import re
import time
from collections import Counter
from contextvars import ContextVar
from functools import lru_cache
from types import FrameType
from typing import Any

from harness.features.tracking.logged import ErrorLog
from harness.features.tracking.stack import CallSite, Role, find_origin, find_tracer, locate
from harness.ops.adoption.profile import MAX_NAMES, Profile

#: Only the start of a statement is inspected.
_PREFIX_LENGTH = 2000
_COMMENT = re.compile(r"/\*.*?\*/|--[^\n]*", re.DOTALL)
_WRITE = re.compile(
    r"\s*(?:WITH\b.*[()]\s*)?(INSERT|UPDATE|DELETE|MERGE|TRUNCATE|CREATE|ALTER|DROP|REFRESH|CALL)\s+"
    r"(?:(?:INTO|FROM|TABLE|ONLY)\s+)*([\w.\"]*)",
    re.IGNORECASE | re.DOTALL,
)
_CONTROL = re.compile(r"\s*(?:BEGIN|COMMIT|END|VACUUM|REINDEX|LISTEN|SET\s+TRANSACTION)\b", re.IGNORECASE)
#: Celery's database result backends write to these, also from a task's body, as in `update_state()`.
_RESULT_TABLES = re.compile(r"django_celery_results_|celery_task(?:set)?meta")
#: Once the body has made a write this often, a run no longer reads the stack for writes of that kind to that table.
_LOOP = 5
#: After this many effects of one kind or on one socket, a run no longer reads the stack to locate them.
MAX_LOCATED = 100


class Observation:
    """The activity of one run. Only the task's body counts, since Celery's hooks and signals stay outside a job.

    Args:
        request: Celery's request.
        module: The module that defines the task.
        function: The name of the task's function.
    """

    def __init__(self, request: Any, module: str = "", function: str = "") -> None:
        self.request = request
        self.profile = Profile(runs=1)
        self.started = time.monotonic()
        self.had_error = self._finished = False
        #: The number of recorded effects, by kind or by the ID of their socket.
        self.located: Counter[str | int] = Counter()
        self._tracer = find_tracer()
        self._module = module
        self._function = function
        self._errors = ErrorLog(self._note_logged_error, self._tracer)
        #: The writes of each open transaction, by the ID of its connection.
        self._open: dict[int, set[str]] = {}
        #: How often the body has made each write.
        self._passes: Counter[str] = Counter()

    def find_origin(self) -> CallSite | None:
        """Return the origin of the current event, or None if it is not part of the task's body."""
        # A thread or an asyncio task can outlive the run whose context it has inherited.
        return None if self._finished else find_origin(self._tracer, self._module.partition(".")[0])

    def add_effect(self, kind: str, origin: CallSite) -> None:
        """Record an effect outside the transaction."""
        if kind not in self.profile.effects:
            self.profile.effects[kind] = [self._locate(origin)]

    def sent(self, task: str) -> None:
        """Record a message."""
        if self.find_origin() is not None:
            self.profile.sends += 1
            _add_name(self.profile.sent_tasks, task)

    def _note_logged_error(self, error: BaseException) -> None:
        self.profile.logged_errors = 1

    def executed(self, connection: object, database: str, statement: object, *, autocommit: bool) -> None:
        """Record a successful statement."""
        text = str(statement)[:_PREFIX_LENGTH]
        write, control, lock = _classify(text)
        if self._passes[write] < _LOOP:
            if not (write or control or lock) and database in self.profile.databases:
                return
            if (origin := self.find_origin()) is None:
                return
            is_tasks_own = Role.plumbing not in origin.roles and self._find_own_frame(origin) is not None
            if not is_tasks_own and _RESULT_TABLES.search(text):
                return
            _add_name(self.profile.databases, database)
            self.profile.advisory_locks |= lock
            if control:
                self.add_effect("transaction_control", origin)
            if Role.asyncio in origin.roles:
                self.add_effect("coroutine", origin)
            if not write or "apply_async" in origin.functions:  # a record of a message, which gets a new ID each time
                return
            self._passes[write] += 1
        else:
            _add_name(self.profile.databases, database)
        self._open.setdefault(id(connection), set()).add(write)
        if autocommit:
            self.end_transaction(connection, committed=True)

    def end_transaction(self, connection: object, *, committed: bool) -> None:
        """Record a commit or rollback."""
        writes = self._open.pop(id(connection), None)
        if writes and committed:
            self._add_commit(writes)

    def _add_commit(self, writes: set[str]) -> None:
        self.profile.commits += 1
        for write in sorted(writes):
            _add_name(self.profile.writes, write)

    def finish(self, *, failed: bool) -> Profile:
        """Return the profile of the finished run."""
        profile = self.profile
        self._tracer = None
        self._finished = True
        self._errors.close()
        profile.seconds = profile.max_seconds = round(time.monotonic() - self.started, 4)
        profile.max_commits = profile.commits
        profile.failures = int(failed)
        profile.failures_after_commit = int(failed and profile.commits > 0)
        profile.swallowed_errors = int(self.had_error and not failed)
        return profile

    def _locate(self, origin: CallSite) -> str:
        """Return the innermost line of the application and, if it is in a helper, the task's line that led there."""
        frames = filter(None, [*origin.frames[:1], self._find_own_frame(origin)])
        return " via ".join({locate(it.f_code.co_filename, origin.lines[it]): None for it in frames}) or "a library"

    def _find_own_frame(self, origin: CallSite) -> FrameType | None:
        """Return the frame of the task's function. A helper may have the same name."""
        own = (self._module, self._function)
        return next(
            (it for it in origin.frames[::-1] if (it.f_globals.get("__name__"), it.f_code.co_name) == own), None
        )


#: The run that this thread, greenlet or coroutine belongs to, if it is being observed.
OBSERVED: ContextVar[Observation | None] = ContextVar("harness_observation", default=None)


@lru_cache(256)
def _classify(statement: str) -> tuple[str, bool, bool]:
    """Return a write's verb and table, and whether the statement controls a transaction or takes a session lock."""
    sql = _COMMENT.sub(" ", statement)
    match = _WRITE.match(sql)
    write = ""
    if match:
        write = f"{match[1].upper()} {match[2][:130]}".replace('"', "")
    return write, _CONTROL.match(sql) is not None, "advisory_lock" in sql.lower()


def _add_name(names: list[str], name: str) -> None:
    if name not in names and len(names) < MAX_NAMES:
        names.append(name)

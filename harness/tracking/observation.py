"""Collect what one run of a tracked task does."""

import re
import time
from contextvars import ContextVar
from types import FrameType
from typing import Any

from harness.tracking.profile import MAX_NAMES, Profile, Trait
from harness.tracking.stack import Origin, Role, find_origin, find_tracer, locate

#: Only the start of a statement is inspected.
_PREFIX_LENGTH = 2000
_COMMENT = re.compile(r"/\*.*?\*/|--[^\n]*", re.DOTALL)
_WRITE = re.compile(
    r"\s*(?:WITH\b.*[()]\s*)?(INSERT|UPDATE|DELETE|MERGE|TRUNCATE|CREATE|ALTER|DROP|REFRESH|CALL)\s+"
    r"(?:(?:INTO|FROM|TABLE|ONLY)\s+)*([\w.\"]*)",
    re.IGNORECASE | re.DOTALL,
)
_CONTROL = re.compile(r"\s*(?:BEGIN|COMMIT|END|VACUUM|REINDEX|LISTEN|SET\s+TRANSACTION)\b", re.IGNORECASE)
#: Celery's database result backends write while a task is being observed.
_RESULT_TABLES = re.compile(r"django_celery_results_|celery_task(?:set)?meta")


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
        self.had_error = False
        #: The sockets whose use has been recorded.
        self.sockets: set[int] = set()
        self._tracer, self._package, self._function = find_tracer(), module.partition(".")[0], function
        #: For each connection whose open transaction has written: where it began to, and its statements and traits.
        self._open: dict[int, tuple[str, set[str]]] = {}

    def find_origin(self) -> Origin | None:
        """Return the origin of the current event, or None if it is not part of the task's body."""
        return find_origin(self._tracer, self._package)

    def add_effect(self, kind: str, origin: Origin) -> None:
        """Record the first occurrence of an effect outside the transaction."""
        if kind not in self.profile.effects:
            self.profile.effects[kind] = [self._locate(origin)]

    def sent(self, task: str) -> None:
        """Record a message."""
        if self.find_origin() is not None:
            self.profile.sends += 1
            _add_name(self.profile.sent_tasks, task)

    def executed(self, connection: object, database: str, statement: object, *, autocommit: bool) -> None:
        """Record a successful statement."""
        sql = _COMMENT.sub(" ", str(statement)[:_PREFIX_LENGTH])
        write, control, lock = _WRITE.match(sql), _CONTROL.match(sql), "advisory_lock" in sql.lower()
        if not (write or control or lock) and database in self.profile.databases:
            return
        if _RESULT_TABLES.search(sql) or (origin := self.find_origin()) is None:
            return
        _add_name(self.profile.databases, database)
        self.profile.advisory_locks |= lock
        if control:
            self.add_effect("transaction_control", origin)
        if Role.asyncio in origin.roles:
            self.add_effect("coroutine", origin)
        if write:
            self._add_write(connection, write, origin, skips="ON CONFLICT DO NOTHING" in str(statement)[-500:])
            if autocommit:
                self.end_transaction(connection, committed=True, implicit=True)

    def _add_write(self, connection: object, write: re.Match[str], origin: Origin, *, skips: bool) -> None:
        if id(connection) not in self._open:
            self._open[id(connection)] = self._locate(origin), set()
        tags, table = self._open[id(connection)][1], write[2].replace('"', "")[:63]
        tag = f"{'UPSERT' if skips else write[1].upper()} {table}"
        if tag not in tags:
            tags.add(tag)
            for frame in origin.frames:
                _add_name(self.profile.functions, f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}")

    def end_transaction(self, connection: object, *, committed: bool, implicit: bool = False) -> None:
        """Record a commit or rollback. `implicit` means that a single statement has committed itself."""
        location, tags = self._open.pop(id(connection), ("", set()))
        if not (tags and committed):
            return
        self.profile.commits += 1
        if implicit:
            tags.add(Trait.autocommit)
        elif (origin := self.find_origin()) is not None:
            traits = {Role.asyncio: Trait.awaited, Role.zope: Trait.zope}
            tags.update(traits[role] for role in origin.roles & traits.keys())
        transactions = self.profile.transactions
        if location in transactions:
            tags.update(transactions[location], (Trait.repeated,))
        if location in transactions or len(transactions) < MAX_NAMES:
            transactions[location] = sorted(tags)[:MAX_NAMES]

    def finish(self, *, failed: bool) -> Profile:
        """Return the profile of the finished run."""
        profile, self._tracer = self.profile, None
        profile.seconds = profile.max_seconds = round(time.monotonic() - self.started, 4)
        profile.max_commits = profile.commits
        profile.failures = int(failed)
        profile.failures_after_commit = int(failed and profile.commits > 0)
        profile.writing_runs = int(not failed and profile.commits > 0)
        profile.swallowed_errors = int(self.had_error and not failed)
        return profile

    def _locate(self, origin: Origin) -> str:
        """Return the innermost line of the application and, if it is in a helper, the task's line that led there."""
        own = [frame for frame in origin.frames if frame.f_code.co_name == self._function][:1]
        return " via ".join(dict.fromkeys(map(_locate_frame, origin.frames[:1] + own))) or "a library"


#: The run that this thread, greenlet or coroutine belongs to, if it is being observed.
OBSERVED: ContextVar[Observation | None] = ContextVar("harness_observation", default=None)


def _locate_frame(frame: FrameType) -> str:
    return locate(frame.f_code.co_filename, frame.f_lineno)


def _add_name(names: list[str], name: str) -> None:
    if name not in names and len(names) < MAX_NAMES:
        names.append(name)

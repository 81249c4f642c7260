"""Collect what one run of a tracked task does."""

import re
import time
from collections import Counter
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from types import FrameType
from typing import Any, NamedTuple

from harness.features.tracking.logged import ErrorLog
from harness.features.tracking.stack import CallSite, Role, find_origin, find_tracer, locate
from harness.ops.adoption.profile import MAX_NAMES, Profile, Trait
from harness.ops.adoption.sites import find_site

#: Only the start of a statement is inspected.
_PREFIX_LENGTH = 2000
_COMMENT = re.compile(r"/\*.*?\*/|--[^\n]*", re.DOTALL)
_WRITE = re.compile(
    r"\s*(?:WITH\b.*[()]\s*)?(INSERT|UPDATE|DELETE|MERGE|TRUNCATE|CREATE|ALTER|DROP|REFRESH|CALL)\s+"
    r"(?:(?:INTO|FROM|TABLE|ONLY)\s+)*([\w.\"]*)",
    re.IGNORECASE | re.DOTALL,
)
_CONTROL = re.compile(r"\s*(?:BEGIN|COMMIT|END|VACUUM|REINDEX|LISTEN|SET\s+TRANSACTION)\b", re.IGNORECASE)
_INCREMENT = re.compile(r'\b(\w+)"?\s*=\s*(?:COALESCE)?\(*(?:"?\w+"?\.)?"?\1\b[^=+|-]{0,20}[-+|]', re.IGNORECASE)
#: Celery's database result backends write to these, also from a task's body, as in `update_state()`.
_RESULT_TABLES = re.compile(r"django_celery_results_|celery_task(?:set)?meta")
#: Once one line has made a write this often, a run no longer locates the writes of that kind to that table.
_LOOP = 5
#: After this many effects of one kind or on one socket, a run no longer reads the stack to locate them.
MAX_LOCATED = 100
_TRAITS = {Role.asyncio: Trait.awaited, Role.zope: Trait.zope}


class _Transaction(NamedTuple):
    """An open transaction: the callers of its first write, and its statements and traits."""

    write: CallSite
    database: str
    tags: set[str]


class Observation:
    """The activity of one run. Only the task's body counts, since Celery's hooks and signals stay outside a job.

    Args:
        request: Celery's request.
        module: The module that defines the task.
        function: The name of the task's function.
        job_engine: The SQLAlchemy engine that a job's transaction would use, if it is known.
    """

    def __init__(self, request: Any, module: str = "", function: str = "", *, job_engine: object = None) -> None:
        self.request = request
        self.profile = Profile(runs=1)
        self.started = time.monotonic()
        self.had_error = self._finished = False
        #: The number of recorded effects, by kind or by the ID of their socket.
        self.located: Counter[str | int] = Counter()
        self._tracer = find_tracer()
        self._module = module
        self._function = function
        self._job_engine = job_engine
        self._errors = ErrorLog(self._note_logged_error, self._tracer)
        #: The open transactions that have written, by connection.
        self._open: dict[int, _Transaction] = {}
        #: How often each path has led to each write.
        self._passes: Counter[tuple[str, str]] = Counter()
        #: The callers of each write in a loop. Others are let go, as their frames keep variables such as open files.
        self._looping: dict[str, CallSite] = {}
        #: The path to each transaction's commit, by the path to its first write.
        self._commits: dict[str, str] = {}

    def find_origin(self) -> CallSite | None:
        """Return the origin of the current event, or None if it is not part of the task's body."""
        # A thread or an asyncio task can outlive the run whose context it has inherited.
        return None if self._finished else find_origin(self._tracer, self._module.partition(".")[0])

    def add_effect(self, kind: str, origin: CallSite) -> None:
        """Record an effect outside the transaction."""
        if kind not in self.profile.effects:
            self.profile.effects[kind] = [self._locate(origin)]
        if kind not in ("on_commit", "coroutine"):  # these accompany the write itself
            self._add_busy_lines(origin)

    def sent(self, task: str) -> None:
        """Record a message."""
        if (origin := self.find_origin()) is not None:
            self.profile.sends += 1
            _add_name(self.profile.sent_tasks, task)
            self._add_busy_lines(origin)

    def _add_busy_lines(self, origin: CallSite) -> None:
        if own := self._find_own_frame(origin):  # another run may write on this line
            _add_name(self.profile.busy_lines, locate(own.f_code.co_filename, origin.lines[own]))

    def _note_logged_error(self, error: BaseException) -> None:
        self.profile.logged_errors = 1

    def used_engine(self, engine: object) -> None:
        """Record whether a statement would have joined a job's transaction. A second engine can have the same URL."""
        name = "sessions" if engine is self._job_engine else "other"
        if name not in self.profile.engines and self.find_origin() is not None:
            self.profile.engines.append(name)

    def executed(self, connection: object, database: str, statement: object, *, autocommit: bool) -> None:
        """Record a successful statement."""
        text = str(statement)
        conflict = text.rfind("ON CONFLICT")
        write, control, lock = _classify(text[:_PREFIX_LENGTH], conflict >= 0 and not _INCREMENT.search(text, conflict))
        if (origin := self._looping.get(write)) is None:
            if not (write or control or lock) and database in self.profile.databases:
                return
            if (origin := self.find_origin()) is None:
                return
            is_tasks_own = Role.plumbing not in origin.roles and self._find_own_frame(origin) is not None
            if not is_tasks_own and _RESULT_TABLES.search(text, 0, _PREFIX_LENGTH):
                return
            _add_name(self.profile.databases, database)
            self.profile.advisory_locks |= lock
            if control:
                self.add_effect("transaction_control", origin)
            if Role.asyncio in origin.roles:
                self.add_effect("coroutine", origin)
            if not write or "apply_async" in origin.functions:  # a record of a message, which gets a new ID each time
                return
            self._add_write(write, origin)
        tags = self._open.setdefault(id(connection), _Transaction(origin, database, set())).tags
        tags.add(write.replace("INSERT", "UPSERT", 1) if "get_or_create" in origin.functions else write)
        if write.startswith("UPDATE") and _INCREMENT.search(text, 0, _PREFIX_LENGTH):
            tags.add(Trait.increment)
        if autocommit:
            self.end_transaction(connection, committed=True, implicit=True)

    def _add_write(self, write: str, origin: CallSite) -> None:
        path = self._trace(origin)
        self._passes[write, path] += 1
        if self._passes[write, path] >= _LOOP:
            self._looping[write] = origin
        for frame in origin.frames:
            _add_name(self.profile.functions, f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}")

    def end_transaction(self, connection: object, *, committed: bool, implicit: bool = False) -> None:
        """Record a commit or rollback. `implicit` means that a single statement has committed itself."""
        if (transaction := self._open.pop(id(connection), None)) is None or not committed:
            return
        self.profile.commits += 1
        write, database, tags = transaction
        start = self._trace(write)
        if implicit:
            tags.add(Trait.autocommit)
        if start not in self._commits:
            commit = write if implicit else self.find_origin() or CallSite()
            # A helper that only commits, such as a context manager, is shared by unrelated transactions.
            holder = CallSite([frame for frame in commit.frames if frame in write.lines], commit.lines)
            self._commits[start] = self._trace(holder) if holder.frames else start
            tags.update(_TRAITS[role] for role in commit.roles & _TRAITS.keys())
            with suppress(Exception):  # it reads the application's source and variables, and must not fail the task
                site = find_site(write, commit, self._find_own_frame(write), database, self._tracer)
                if len(self.profile.sites) < MAX_NAMES:
                    self.profile.sites.setdefault(self._commits[start], site.dump())
        location = self._commits[start]
        transactions = self.profile.transactions
        if location in transactions:
            tags.update(transactions[location], (Trait.repeated,))
        if location in transactions or len(transactions) < MAX_NAMES:
            transactions[location] = sorted(tags)

    def finish(self, *, failed: bool) -> Profile:
        """Return the profile of the finished run."""
        profile = self.profile
        self._tracer = None
        self._finished = True
        self._errors.close()
        self._open = {}  # they hold the task's frames
        self._looping = {}
        profile.seconds = profile.max_seconds = round(time.monotonic() - self.started, 4)
        profile.max_commits = profile.commits
        profile.failures = int(failed)
        profile.failures_after_commit = int(failed and profile.commits > 0)
        profile.writing_runs = int(not failed and profile.commits > 0)
        profile.swallowed_errors = int(self.had_error and not failed)
        return profile

    def _locate(self, origin: CallSite) -> str:
        """Return the innermost line of the application and, if it is in a helper, the task's line that led there."""
        frames = filter(None, [*origin.frames[:1], self._find_own_frame(origin)])
        return " via ".join({locate(it.f_code.co_filename, origin.lines[it]): None for it in frames}) or "a library"

    def _trace(self, origin: CallSite) -> str:
        """Like `_locate`, with the lines in between. They tell a helper's callers apart, as those of a `save()`."""
        if (own := self._find_own_frame(origin)) is None:
            return self._locate(origin)
        return " via ".join(dict.fromkeys(origin.list_lines()[: origin.frames.index(own) + 1]))

    def _find_own_frame(self, origin: CallSite) -> FrameType | None:
        """Return the frame of the task's function. A helper may have the same name."""
        own = (self._module, self._function)
        return next(
            (it for it in origin.frames[::-1] if (it.f_globals.get("__name__"), it.f_code.co_name) == own), None
        )


#: The run that this thread, greenlet or coroutine belongs to, if it is being observed.
OBSERVED: ContextVar[Observation | None] = ContextVar("harness_observation", default=None)


@lru_cache(256)
def _classify(statement: str, is_upsert: bool) -> tuple[str, bool, bool]:
    """Return a write's verb and table, and whether the statement controls a transaction or takes a session lock."""
    sql = _COMMENT.sub(" ", statement)
    match = _WRITE.match(sql)
    write = ""
    if match:
        write = f"{'UPSERT' if is_upsert else match[1].upper()} {match[2][:130]}".replace('"', "")
    return write, _CONTROL.match(sql) is not None, "advisory_lock" in sql.lower()


def _add_name(names: list[str], name: str) -> None:
    if name not in names and len(names) < MAX_NAMES:
        names.append(name)

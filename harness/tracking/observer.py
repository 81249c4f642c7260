"""Observe the statements, commits and messages of tracked tasks through Celery's, SQLAlchemy's and Django's hooks."""

import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any, NamedTuple

from celery import signals, states
from sqlalchemy import URL, Connection, Engine, event

from harness.tracking.profile import MAX_NAMES, Collector, Profile

#: Maximum number of runs of one task that a process observes in one second.
RUNS_PER_SECOND = 20
#: Only the start of a statement is inspected.
_PREFIX_LENGTH = 2000
_COMMENT = re.compile(r"/\*.*?\*/|--[^\n]*", re.DOTALL)
_WRITE = re.compile(
    r"\s*(?:WITH\b.*[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|TRUNCATE|CREATE|ALTER|DROP|REFRESH|CALL)\s",
    re.IGNORECASE | re.DOTALL,
)
_SESSION_LOCK = re.compile(r"pg_(?:try_)?advisory_lock", re.IGNORECASE)
#: Celery's database result backends write while a task is being observed.
_RESULT_TABLES = re.compile(r"django_celery_results_|celery_task(?:set)?meta")


class Observation:
    """The activity of one run."""

    def __init__(self, request: Any) -> None:
        self.request = request
        self.profile = Profile(runs=1)
        self.started = time.monotonic()
        self.had_error = False
        #: Connections whose open transaction has written.
        self._dirty: set[int] = set()

    def executed(self, connection: object, database: str, statement: object, *, autocommit: bool) -> bool:
        """Record a successful statement. Return whether it left a write uncommitted."""
        sql = _COMMENT.sub(" ", str(statement)[:_PREFIX_LENGTH])
        if _RESULT_TABLES.search(sql):
            return False
        _add_name(self.profile.databases, database)
        if _SESSION_LOCK.search(sql):
            self.profile.advisory_locks = 1
        if not _WRITE.match(sql):
            return False
        self._dirty.add(id(connection))
        if autocommit:
            self.end_transaction(connection, committed=True)
        return not autocommit

    def end_transaction(self, connection: object, *, committed: bool) -> None:
        """Record a commit or rollback."""
        if id(connection) in self._dirty:
            self._dirty.discard(id(connection))
            self.profile.commits += committed

    def finish(self, *, failed: bool) -> Profile:
        """Return the profile of the finished run."""
        profile = self.profile
        profile.seconds = profile.max_seconds = round(time.monotonic() - self.started, 4)
        profile.max_commits = profile.commits
        profile.failures = int(failed)
        profile.failures_after_commit = int(failed and profile.commits > 0)
        profile.swallowed_errors = int(self.had_error and not failed)
        return profile


_current: ContextVar[Observation | None] = ContextVar("harness_observation", default=None)


class Observer:
    """Observe runs of `tasks` in this process and in those forked from it, for as long as the object is alive."""

    def __init__(self, tasks: Iterable[Any], collector: Collector) -> None:
        self.collector = collector
        self._names = {task.name for task in tasks}
        self._second, self._observed = 0, Counter[str]()
        signals.task_prerun.connect(self._start)
        signals.task_postrun.connect(self._finish)
        signals.before_task_publish.connect(_on_publish)
        for name, listener in _ENGINE_LISTENERS.items():
            if not event.contains(Engine, name, listener):
                event.listen(Engine, name, listener)

    def _start(self, task: Any, **_: Any) -> None:
        # A task that is called with apply() counts towards its caller.
        if task.name not in self._names or task.request.is_eager:
            return
        if (second := int(time.monotonic())) != self._second:
            self._second, self._observed = second, Counter()
        self._observed[task.name] += 1
        if self._observed[task.name] <= RUNS_PER_SECOND:
            _hook_django()
            _current.set(Observation(task.request))

    def _finish(self, task: Any, state: str | None = None, **_: Any) -> None:
        if (observation := _current.get()) is not None and observation.request is task.request:
            _current.set(None)
            self.collector.send(task.name, observation.finish(failed=state not in (states.SUCCESS, states.IGNORED)))


def database_label(url: URL) -> str:
    """Identify a database without its credentials."""
    port = f":{url.port}" if url.port not in (None, 5432) else ""
    return f"{url.get_backend_name()}://{url.host or ''}{port}/{url.database or ''}"


def _add_name(names: list[str], name: str) -> None:
    if name not in names and len(names) < MAX_NAMES:
        names.append(name)


def _on_publish(sender: str, headers: dict[str, Any] | None = None, **_: Any) -> None:
    observation = _current.get()
    if observation is not None and (headers or {}).get("id") != observation.request.id:  # not a retry
        observation.profile.sends += 1
        _add_name(observation.profile.sent_tasks, sender)


def _on_execute(connection: Connection, cursor: Any, statement: str, *_: Any) -> None:
    if (observation := _current.get()) is not None:
        autocommit = getattr(connection.connection.dbapi_connection, "autocommit", False) is True
        observation.executed(connection, database_label(connection.engine.url), statement, autocommit=autocommit)


def _on_commit(connection: object) -> None:
    if (observation := _current.get()) is not None:
        observation.end_transaction(connection, committed=True)


def _on_rollback(connection: object) -> None:
    if (observation := _current.get()) is not None:
        observation.end_transaction(connection, committed=False)


def _on_error(context: Any) -> None:
    if (observation := _current.get()) is not None and context.statement is not None:
        observation.had_error = True


_ENGINE_LISTENERS: dict[str, Callable[..., None]] = {
    "after_cursor_execute": _on_execute,
    "commit": _on_commit,
    "rollback": _on_rollback,
    "handle_error": _on_error,
}


def _hook_django() -> None:
    """Add the execute wrapper to this thread's Django connections, if the application uses Django."""
    if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
        for connection in sys.modules["django.db"].connections.all():
            if _django_execute not in connection.execute_wrappers:
                connection.execute_wrappers.insert(0, _django_execute)  # Django pops scoped wrappers off the end


def _django_execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if (observation := _current.get()) is None:
        return execute(sql, params, many, context)
    try:
        result = execute(sql, params, many, context)
    except Exception:
        observation.had_error = True
        raise
    connection = context["connection"]
    uncommitted = observation.executed(connection, f"django:{connection.alias}", sql, autocommit=connection.autocommit)
    hook = _CommitHook(connection)
    if uncommitted and connection.in_atomic_block and all(entry[1] != hook for entry in connection.run_on_commit):
        connection.on_commit(hook)
    return result


class _CommitHook(NamedTuple):
    """An `on_commit` callback that compares equal for the same connection."""

    connection: object

    def __call__(self) -> None:
        _on_commit(self.connection)

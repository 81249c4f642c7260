"""Observe the statements, commits and messages of tracked tasks through Celery's, SQLAlchemy's and Django's hooks."""

import functools
import inspect
import mmap
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib import import_module
from typing import Any

from celery import signals, states
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import URL, Connection, Engine, event

from harness.ops.adoption.effects import Wrappers
from harness.ops.adoption.observation import OBSERVED, Observation
from harness.ops.adoption.profile import Collector, Profile

#: A worker observes this many consecutive runs of a task, and after that one in each interval of seconds.
BURST = 20
INTERVAL = 1.0
#: After this many observed runs of a task, the rare interval applies.
WELL_OBSERVED = 100
RARE_INTERVAL = 600.0


class Sampler:
    """Choose the runs to observe. Pool processes share its memory, so a new one does not start over.

    It takes no lock, since a race only adds a sample.
    """

    def __init__(self, names: Iterable[str], memory: mmap.mmap | None = None) -> None:
        self._slots = {name: slot for slot, name in enumerate(names)}
        count = len(self._slots)
        self._memory = mmap.mmap(-1, self.count_bytes(count)) if memory is None else memory
        floats = memoryview(self._memory).cast("d")
        #: For each task, when its next observation would be due at the average rate, and its observed runs.
        self._due = floats[:count]
        self._runs = floats[count:]

    @staticmethod
    def count_bytes(tasks: int) -> int:
        """Return the size of the memory for this many tasks."""
        return 16 * max(tasks, 1)

    def __reduce__(self) -> tuple[Any, ...]:
        return Sampler, ([*self._slots], self._memory)

    def take(self, name: str) -> bool:
        """Return whether to observe the run of a task that starts now, and count it if so."""
        slot = self._slots.get(name)
        now = time.monotonic()
        if slot is None or self._due[slot] - now >= BURST * INTERVAL:
            return False
        self._runs[slot] += 1
        self._due[slot] = max(self._due[slot], now) + (INTERVAL if self._runs[slot] < WELL_OBSERVED else RARE_INTERVAL)
        return True

    def note_stored(self, name: str, profile: Profile) -> None:
        """Count other workers' runs. A first burst remains, since the task's code may have changed."""
        slot = self._slots[name]
        self._runs[slot] = max(self._runs[slot], min(profile.runs, WELL_OBSERVED - BURST))


class Observer:
    """Observe runs of `tasks` in this process and in those forked from it, for as long as the object is alive."""

    def __init__(
        self,
        tasks: Iterable[Any],
        collector: Collector,
        pool: str = "prefork",
        sampler: Sampler | None = None,
    ) -> None:
        self.collector = collector
        self._pool = pool
        self._functions = {task.name: _name_function(task) for task in tasks}
        self._wrappers = Wrappers()
        self._sampler = sampler or Sampler(self._functions)
        collector.on_stored = self._sampler.note_stored
        signals.task_prerun.connect(self._start)
        signals.task_postrun.connect(self._finish)
        signals.before_task_publish.connect(_on_publish)

    def _start(self, task: Any, **_: Any) -> None:
        # A task that is called with apply() counts towards its caller.
        if task.request.is_eager or not self._sampler.take(task.name):
            return
        observe_engines()
        _observe_django()
        self._wrappers.acquire()
        OBSERVED.set(Observation(task.request, *self._functions[task.name]))

    def _finish(self, task: Any, state: str | None = None, **_: Any) -> None:
        if (observation := OBSERVED.get()) is not None and observation.request is task.request:
            OBSERVED.set(None)
            self._wrappers.release()
            profile = observation.finish(failed=state not in (states.SUCCESS, states.IGNORED))
            profile.retries = int(state == states.RETRY)
            profile.ignored = int(state == states.IGNORED)
            profile.expiring = int(task.request.expires is not None)
            profile.pools = [self._pool]
            profile.logged_errors *= state == states.SUCCESS
            self.collector.send(task.name, profile)


def _name_function(task: Any) -> tuple[str, str]:
    """Return the module and the name that the frames of a task's function have, or empty strings."""
    function = inspect.unwrap(task.run, stop=lambda wrapper: not inspect.isroutine(wrapper))
    if not hasattr(function, "__code__"):
        return "", ""
    return function.__module__ or "", function.__code__.co_name


@functools.lru_cache(64)
def _label_database(url: URL) -> str:
    """Identify a database without its credentials."""
    port = f":{url.port}" if url.port not in (None, 5432) else ""
    return f"{url.get_backend_name()}://{url.host or ''}{port}/{url.database or ''}"


def _on_publish(sender: str, headers: dict[str, Any] | None = None, **_: Any) -> None:
    observation = OBSERVED.get()
    if observation is not None and (headers or {}).get("id") != observation.request.id:  # not a retry
        observation.sent(sender)


def _on_execute(connection: Connection, cursor: Any, statement: str, *_: Any) -> None:
    if (observation := OBSERVED.get()) is not None:
        autocommit = getattr(connection.connection.dbapi_connection, "autocommit", False) is True
        observation.executed(connection, _label_database(connection.engine.url), statement, autocommit=autocommit)


def _on_commit(connection: Connection) -> None:
    if (observation := OBSERVED.get()) is not None:
        _end_transaction(observation, connection, committed=True)


def _on_rollback(connection: Connection) -> None:
    if (observation := OBSERVED.get()) is not None:
        _end_transaction(observation, connection, committed=False)


def _end_transaction(observation: Observation, connection: Connection, *, committed: bool) -> None:
    try:
        observation.end_transaction(connection, committed=committed)
    except SoftTimeLimitExceeded:
        # SQLAlchemy now skips its command but forgets the transaction, which the next task would inherit.
        try:
            connection.connection.rollback()
        except Exception:  # the connection is lost, and must not return to the pool
            with suppress(Exception):  # the time limit is the error to report
                connection.invalidate()
        raise


def _on_error(context: Any) -> None:
    if context.statement is not None:
        _on_failed_statement()


def _on_failed_statement() -> None:
    if (observation := OBSERVED.get()) is not None and observation.find_origin() is not None:
        observation.had_error = True


_ENGINE_LISTENERS: dict[str, Callable[..., None]] = {
    "after_cursor_execute": _on_execute,
    "commit": _on_commit,
    "rollback": _on_rollback,
    "handle_error": _on_error,
}


@functools.cache
def observe_engines() -> None:
    """Listen to every SQLAlchemy engine from now on. A process that runs only jobs is spared the cost of the events."""
    for name, listener in _ENGINE_LISTENERS.items():
        event.listen(Engine, name, listener)


def _observe_django() -> None:
    """Observe this thread's Django connections, and those opened later, if the application uses Django."""
    if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
        for connection in sys.modules["django.db"].connections.all():
            _add_wrapper(connection)
        import_module("django.db.backends.signals").connection_created.connect(_add_wrapper)


def _add_wrapper(connection: Any, **_: Any) -> None:
    if _django_execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _django_execute)  # Django pops scoped wrappers off the end


def _django_execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if (observation := OBSERVED.get()) is None:
        return execute(sql, params, many, context)
    try:
        result = execute(sql, params, many, context)
    except Exception:
        _on_failed_statement()
        raise
    connection = context["connection"]
    observation.executed(connection, f"django:{connection.alias}", sql, autocommit=connection.autocommit)
    return result

"""Release the tripwire's snapshot before a handler starts something that may wait for it.

`CREATE INDEX CONCURRENTLY` and the like wait for each transaction that has an older snapshot. That wait lasts until the
transaction ends, even if it drops the snapshot, so the release has to come first.
"""

import os
import sys
from collections.abc import Callable
from functools import cache, wraps
from subprocess import Popen
from typing import Any

import psycopg2
from psycopg2.extensions import connection as PgConnection
from psycopg2.extensions import cursor as PgCursor

from harness.db.cursors import get_text
from harness.db.statements import inspect_sql
from harness.db.threads import find_thread_context
from harness.db.transaction import CURRENT, OUTSIDE, JobTransaction


def unblock_index_build(query: Any, connection: Any) -> None:
    """Release the running job's snapshot if `query`, which another connection is about to send, would wait for it."""
    if (transaction := _find_job()) and inspect_sql(get_text(query, connection)).waits_for_snapshots:
        transaction.release_snapshot()


def _find_job() -> JobTransaction | None:
    thread = find_thread_context()
    transaction = CURRENT.get() or (thread[CURRENT] if thread else OUTSIDE.get())
    return None if transaction and (fork := transaction.inspector.fork) and fork.is_over else transaction


@cache
def watch_index_builds() -> None:
    """Patch the drivers' own connections and the ways to start a program. They change nothing outside a handler."""
    driver: Any = psycopg2
    connect, start, system = driver._connect, Popen.__init__, os.system

    def connect_for_job(dsn: str, connection_factory: Any = None, **options: Any) -> Any:
        return connect(dsn, connection_factory=connection_factory or (_Connection if _find_job() else None), **options)

    @wraps(start)
    def start_for_job(process: Any, *args: Any, **kwargs: Any) -> None:
        _release_for_program(lambda: getattr(process, "pid", None) is not None and process.returncode is None)
        start(process, *args, **kwargs)

    @wraps(system)
    def system_for_job(command: Any) -> int:
        _release_for_program(lambda: False)
        return system(command)

    driver._connect, os.system = connect_for_job, system_for_job
    Popen.__init__ = start_for_job  # type: ignore[method-assign,assignment]


@cache
def _watch_psycopg() -> None:
    cursor_class = sys.modules["psycopg"].Cursor
    execute = cursor_class.execute

    @wraps(execute)
    def execute_for_job(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
        if cursor.connection.autocommit and (isinstance(query, str | bytes) or hasattr(query, "as_string")):
            unblock_index_build(query, cursor.connection)
        return execute(cursor, query, *args, **kwargs)

    cursor_class.execute = execute_for_job


def watch_psycopg() -> None:
    """Patch the cursors of psycopg 3, which is an optional dependency, if it has been imported."""
    if hasattr(sys.modules.get("psycopg"), "Cursor"):
        _watch_psycopg()


def _release_for_program(is_running: Callable[[], bool]) -> None:
    if transaction := _find_job():
        transaction.suspend_tripwire(is_running)


class _Connection(PgConnection):
    """A psycopg2 connection that a handler has opened."""

    def cursor(self, name: Any = None, cursor_factory: Any = None, *args: Any, **kwargs: Any) -> Any:
        factory = cursor_factory or getattr(self, "cursor_factory", None) or PgCursor
        return super().cursor(name, _watch_cursors(factory) if isinstance(factory, type) else factory, *args, **kwargs)


@cache
def _watch_cursors(base: Any) -> Any:
    def execute(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
        if cursor.connection.autocommit:
            unblock_index_build(query, cursor.connection)
        return base.execute(cursor, query, *args, **kwargs)

    return type(base.__name__, (base,), {"execute": execute})

"""The connection that serves the job's Django alias in `job.outside_transaction()`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import connections
from django.db import transaction as django_transaction

from harness.db.dbapi import batching
from harness.db.dbapi.cursors import get_text
from harness.db.statements import Traits, inspect_sql, mentions
from harness.transaction.emulation.atomic_blocks import DjangoObserver
from harness.transaction.emulation.local_settings import apply_locally, find_changes, read_values
from harness.transaction.misuse.detector import get_detector
from harness.transaction.misuse.other_connection import MANY, OtherConnection
from harness.transaction.misuse.probes import has_transaction_id

_JOINED = (
    "wrote in job.outside_transaction() to rows that the job has written or locked, or that refer to those. That write "
    "is part of the job's transaction instead. Use job.progress() to report progress, or pass atomic=False."
)


class OutsideConnection:
    """Commits its statements independently. One that needs the job's uncommitted rows runs on the job's connection.

    Attributes:
        wrapper: Django's object for this connection.
        unconfirmed: How many writes went to the job's connection from an `atomic()` block that has not committed.
    """

    def __init__(self, observer: DjangoObserver, job_wrapper: Any) -> None:
        self._observer = observer
        self._transaction = observer.transaction
        self._detector = get_detector(observer.transaction)
        self._job_wrapper = job_wrapper
        self.wrapper = connections.create_connection(job_wrapper.alias)
        self.wrapper.execute_wrappers.append(self._execute)
        self.wrapper.inc_thread_sharing()  # an async handler has a thread of its own
        self.unconfirmed = 0
        #: The settings that the handler has changed on this connection.
        self._own_settings: set[str] = set()

    @contextmanager
    def serve(self) -> Iterator[None]:
        """Stand in for the job's connection during the block."""
        alias = self.wrapper.alias
        if tenant := getattr(self._job_wrapper, "tenant", None):  # django-tenants sets the search path from it
            self.wrapper.set_tenant(tenant)
        previous, connections[alias] = connections[alias], self.wrapper
        try:
            yield
        finally:
            connections[alias] = previous

    def _execute(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        text = get_text(sql, self.wrapper.connection)
        send = partial(execute, sql, params, many, context)
        traits = inspect_sql(text)
        self._own_settings.update(name for name, _ in find_changes(text, traits, None if many else params))
        if not (traits.touches_rows or traits.is_query):
            return send()
        with self._with_job_settings():
            if not self._needs_job(text, traits, MANY if many else params):
                return send()
        context["cursor"].cursor.close()
        context["cursor"].cursor = self._job_wrapper.create_cursor()
        if traits.writes:
            self._detector.reporter.warn(_JOINED)
            self.unconfirmed += 1
            self.wrapper.on_commit(self._confirm)
        return self._transaction.send(text, params, send)

    @contextmanager
    def _with_job_settings(self) -> Iterator[None]:
        """Apply the settings that select a tenant, which a plain task would have on its one connection."""
        names = sorted(self._observer.tenant_settings.seen - self._own_settings)
        job = self._transaction
        values = read_values(job.raw.run, names) if job.can_query else {}
        if values == read_values(self._run, list(values)):
            yield
            return
        with django_transaction.atomic(self.wrapper.alias, savepoint=False):
            apply_locally(self._run, values)
            yield

    def _needs_job(self, sql: str, traits: Traits, parameters: Any) -> bool:
        inspector = self._detector.inspector
        if not traits.touches_rows:  # the job's connection sees both sets of writes, once those here are committed
            is_stale = any(mentions(sql, table) for table in inspector.find_written_tables() or ())
            return is_stale and not has_transaction_id(self._run)
        locks = inspector.read_locks()
        tables = locks.written | locks.row_locked
        is_used = parameters is not MANY and any(mentions(sql, table) for table in tables)
        other = OtherConnection(self._detector, self.wrapper.connection, "")
        return bool(tables) and other.needs_job_rows(sql, parameters, uses_written_table=is_used)

    def _confirm(self) -> None:
        self.unconfirmed -= 1

    def _run(self, sql: str) -> list[Any]:
        return batching.run(self.wrapper.connection, sql)

"""A job's transaction on the harness's own engine."""

from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Any

from sqlalchemy import Connection

from harness.db.dbapi.connections import OwnConnection
from harness.db.dbapi.cursors import CursorOwner
from harness.db.guard import TransactionGuard
from harness.transaction.before_commit import is_ours
from harness.transaction.emulation.observer import JobObserver
from harness.transaction.proxy import ConnectionProxy
from harness.transaction.sqlalchemy.job_loop import run_on_job_loop
from harness.transaction.transaction import JobTransaction
from harness.transaction.types import Committed, RolledBack, Unknown
from harness.transaction.writes import note_reply


class EngineTransaction(JobTransaction):
    """A job's transaction on the harness's own engine, with psycopg2 or psycopg 3."""

    encloses_jobs = False
    is_on_app_connection = False
    _needs_reset = False
    _pooled: Connection | None = None

    def _connect(self) -> CursorOwner:
        self.engine = self.database.engine
        self._pooled = self.opened_connection = self.engine.connect()
        raw: object = self._pooled.connection.dbapi_connection
        if isinstance(raw, OwnConnection) and raw.autocommit:  # as a listener or an earlier user may have left it
            raw.autocommit = False
        if not isinstance(raw, CursorOwner):  # opened by a do_connect listener
            raw = ConnectionProxy(raw)
            self.opened_connection = raw.connect(self.engine)
        self.opened_session = self.session_class(self.opened_connection, expire_on_commit=False)
        raw.on_reply = partial(note_reply, self)
        return raw

    def _create_observer(self) -> JobObserver:
        return JobObserver(self)

    def resolve[T](self, awaitable: Awaitable[T]) -> T:
        return run_on_job_loop(self, awaitable)

    def has_commit_listeners(self) -> bool:
        dispatch: Any = self.session.dispatch
        if self.options.shared or not dispatch.after_commit:  # a shared transaction defers them
            return False
        return not all(map(is_ours, dispatch.after_commit))

    def resume(self, *, read_only: bool = False) -> None:
        super().resume(read_only=read_only)
        self._needs_reset = True

    def commit(self, *, final: bool = True, completes: bool = True) -> Committed | RolledBack | Unknown:
        if final:
            self._request_reset()
        return super().commit(final=final, completes=completes)

    def rollback(self) -> None:
        self._request_reset()
        super().rollback()

    def _request_reset(self) -> None:
        if self._needs_reset and isinstance(self.raw, OwnConnection):
            self.raw.reset_due = True
            self._needs_reset = False

    def _release(self) -> None:
        if self._pooled is None:
            return
        if self.raw is not None:
            self.raw.guard = TransactionGuard()
            self.raw.on_reply = None
        if self.discard or self.guard.seen.session_changed:
            with suppress(Exception):  # the pool has yet to get its slot back
                self._pooled.invalidate()
        self._pooled.close()

"""Let the harness reuse Django's connection while it is idle."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import connections

from harness.db.database import CONNECT_TIMEOUT, Database
from harness.db.dbapi.drivers import TxStatus, get_status
from harness.db.pooling.idle import LINGER
from harness.transaction.app_connections import AppConnections, ignore_errors
from harness.transaction.django.proxy import allow_batching


class DjangoConnections(AppConnections):
    """Provides the calling thread's connection to the database `alias`.

    Args:
        may_open: Whether to open that connection ahead of the task. With many threads, each would open one.
    """

    def __init__(self, database: Database, alias: str, *, may_open: bool = True) -> None:
        super().__init__(database)
        self._alias = alias
        self._may_open = may_open

    @contextmanager
    def take_idle(self) -> Iterator[Any]:
        wrapper = connections[self._alias]
        if wrapper.connection is None and self._may_open and not wrapper.settings_dict["OPTIONS"].get("pool"):
            if self.has_jobs:
                allow_batching(wrapper)
            with _Preopened.of(wrapper).use(wrapper) as raw:
                yield raw
        elif wrapper.connection is None or wrapper.in_atomic_block or not wrapper.autocommit:
            yield None
        else:
            with _set_aside(wrapper) as raw:
                yield raw


@contextmanager
def _set_aside(wrapper: Any) -> Iterator[Any]:
    """Take Django's connection from it, so that a hook's ORM query cannot end up in the harness's transaction."""
    raw, wrapper.connection = wrapper.connection, None
    try:
        yield raw
    finally:
        try:
            if wrapper.connection is not None:
                wrapper.close()
        finally:
            wrapper.connection = raw
            wrapper.errors_occurred |= get_status(raw) == TxStatus.LOST


class _Preopened:
    """Stands in for `get_new_connection`, and hands Django the connection that the harness has just opened.

    Celery closes Django's connection around each task. Opening it for the task would differ from plain Celery: a
    handler could fork with it, or find it stale after an hour of other work.
    """

    def __init__(self, connect: Callable[[dict[str, Any]], Any]) -> None:
        self._connect = connect
        #: The idle connection with its process and parameters, if any. `pop` decides the race with the timer.
        self._idle: list[tuple[Any, tuple[int, dict[str, Any]]]] = []
        self._timer: threading.Timer | None = None

    @classmethod
    def of(cls, wrapper: Any) -> _Preopened:
        if not isinstance(preopened := wrapper.get_new_connection, cls):
            preopened = vars(wrapper)["get_new_connection"] = cls(preopened)
        return preopened

    def __call__(self, parameters: dict[str, Any], **defaults: Any) -> Any:
        with suppress(IndexError):
            raw, origin = self._idle.pop()
            if origin == (os.getpid(), parameters):
                self._cancel_timer()
                return raw
            if origin[0] == os.getpid():
                raw.close()
        return self._connect(defaults | parameters)

    @contextmanager
    def use(self, wrapper: Any) -> Iterator[Any]:
        """Provide the connection, or None if it cannot be opened. Afterwards it is kept for `LINGER` seconds."""
        raw = None
        with ignore_errors():  # the harness's own connection reports an outage
            raw = self(parameters := wrapper.get_connection_params(), connect_timeout=CONNECT_TIMEOUT)
        try:
            yield raw
        finally:
            if raw is not None and get_status(raw) == TxStatus.IDLE and not self._idle:
                self._cancel_timer()
                self._idle.append((raw, (os.getpid(), parameters)))
                self._timer = threading.Timer(LINGER, self._close)
                self._timer.daemon = True
                self._timer.start()
            elif raw is not None:
                raw.close()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _close(self) -> None:
        with suppress(IndexError):
            self._idle.pop()[0].close()

"""Find the open transactions of this thread's Django connections."""

import sys
from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from harness.core.forks import after_fork, detect_fork
from harness.db.dbapi.drivers import TxStatus, get_status
from harness.jobs.send.senders.transaction import Link, SenderTransaction
from harness.runtime import Runtime

_latest: WeakKeyDictionary[Any, DjangoSender] = WeakKeyDictionary()
#: The connections that this process shares with its parent, on which it must not ask anything.
_inherited: WeakSet[Any] = WeakSet()


class DjangoSender(SenderTransaction):
    """The transaction of a connection's outermost `atomic()` block."""

    def __init__(self, connection: Any) -> None:
        super().__init__()
        self._connection = ref(connection)
        #: Django starts a new list for each such block, and copies it when a savepoint is rolled back.
        self._callbacks = connection.run_on_commit
        #: Our entry in that list, which belongs to no savepoint and so identifies a copy.
        self._entry: tuple[set[str], Callable[[], None], bool] | None = None
        self._at_end: Callable[[], None] | None = None
        self.is_reused = _commits_by_hand(connection)

    @property
    def is_open(self) -> bool:
        connection = self._connection()
        if connection is None:
            return False
        if (callbacks := connection.run_on_commit) is not self._callbacks:
            if self._entry not in callbacks:
                return False
            self._callbacks = callbacks
        return self.is_reused == _commits_by_hand(connection)

    def list_links(self, harness: Runtime, *, may_connect: bool) -> Iterator[Link]:
        connection: Any = self._connection()
        is_own = connection.alias == harness.settings.django_alias
        if is_own or connection.settings_dict["NAME"] == harness.database.url.database:
            if _note_statement not in connection.execute_wrappers:
                connection.execute_wrappers.insert(0, _note_statement)  # execute_wrapper() removes the last one
            if self._entry is None:
                self._entry = (set(), self._note_commit, True)
                connection.run_on_commit.append(self._entry)
            yield Link(connection.connection)

    def call_at_end(self, callback: Callable[[], None]) -> None:
        self._at_end = callback

    def _note_commit(self) -> None:
        if self._at_end is not None:
            self._at_end()


def list_transactions() -> Iterator[SenderTransaction]:
    """Yield the transactions that have begun on the server. Those of a `TestCase` never commit, and are left out."""
    detect_fork()
    for connection in _list_connections():
        raw = connection.connection
        if get_status(raw) not in (TxStatus.OPEN, TxStatus.BUSY) or raw in _inherited:
            continue
        if any(block._from_testcase for block in connection.atomic_blocks):
            continue
        known = _latest.get(connection)
        if known is None or not known.is_open:
            known = _latest[connection] = DjangoSender(connection)
        yield known


def _commits_by_hand(connection: Any) -> bool:
    return not (connection.in_atomic_block and connection.commit_on_exit)


def _list_connections() -> list[Any]:
    if (db := sys.modules.get("django.db")) is None or not sys.modules["django.conf"].settings.configured:
        return []
    opened = db.connections.all(initialized_only=True)
    return [each for each in opened if each.vendor == "postgresql" and each.connection is not None]


def _note_statement(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if (known := _latest.get(context["connection"])) is not None:
        known.is_unwritten = False
    return execute(sql, params, many, context)


def _note_inherited() -> None:
    _inherited.update(connection.connection for connection in _list_connections())


after_fork(_note_inherited)

"""Follow which of SQLAlchemy's transactions the current context has used.

A thread is the wrong unit: FastAPI moves a request between threads, and an event loop serves many requests in one. A
context has used a transaction if it has run a statement in it, or has added, changed or deleted one of its objects.
"""

import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import cache, wraps
from threading import get_ident
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from celery import signals
from celery._state import get_current_worker_task
from sqlalchemy import Connection, Dialect, Engine, RootTransaction, event
from sqlalchemy.orm import InstanceState, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from harness.core.forks import after_fork, detect_fork
from harness.core.run_once import run_once
from harness.db.listeners import add_listener
from harness.db.session import WorkSession
from harness.jobs.send.senders.transaction import Link, SenderTransaction
from harness.runtime import Runtime, is_job
from harness.transaction.proxy import ConnectionProxy
from harness.transaction.transaction import CURRENT

type _Transaction = SessionTransaction | RootTransaction

_REQUEST_SIGNALS = ("flask.signals", "django.core.signals")
_USED: ContextVar[tuple[SqlAlchemySender, ...]] = ContextVar("harness_used_transactions", default=())
#: A session's transaction and those of its connections have one value.
_known: WeakKeyDictionary[_Transaction, SqlAlchemySender] = WeakKeyDictionary()


class SqlAlchemySender(SenderTransaction):
    """The transaction of a session, or of a connection that no session has opened."""

    #: The thread that has last run one of its statements.
    thread = 0

    def __init__(self, transaction: _Transaction) -> None:
        super().__init__()
        self._transaction = ref(transaction)
        #: The binds for which a send has found changes, and the objects touched since. None before the first send.
        self._changed: set[Engine | Connection] = set()
        self.touched: WeakSet[InstanceState[Any]] | None = None

    @property
    def is_open(self) -> bool:
        transaction = self._transaction()
        if isinstance(transaction, SessionTransaction):  # which is not active while its COMMIT is on its way
            return transaction.session.get_transaction() is transaction
        return transaction is not None and transaction.is_active

    @property
    def is_in_own_thread(self) -> bool:
        return self.thread == get_ident()

    def list_links(self, harness: Runtime, *, may_connect: bool) -> Iterator[Link]:
        transaction = self._transaction()
        if isinstance(transaction, RootTransaction):
            connections = {transaction.connection}
            changed: dict[Engine, Engine | Connection] = {}
        elif transaction is not None:
            binds = self._find_changed(transaction.session)
            changed = {bind.engine: bind for bind in binds if _leads_to(harness, bind.engine)}
            connections = {entry[0] for entry in transaction._connections.values()}
            for engine in changed.keys() - {connection.engine for connection in connections}:
                if may_connect and not engine.dialect.is_async:
                    connections.add(transaction.session.connection(bind_arguments={"bind": changed[engine]}))
                else:
                    yield Link(None, will_write=True)
        else:
            return
        for connection in connections:
            if _leads_to(harness, connection.engine) and not connection.invalidated:
                raw = connection.connection.dbapi_connection
                if not isinstance(raw, ConnectionProxy):  # a job's own
                    yield Link(raw, will_write=connection.engine in changed)

    def call_at_end(self, callback: Callable[[], None]) -> None:
        if isinstance(transaction := self._transaction(), SessionTransaction):
            transaction.session.info[_call_at_end] = callback
            add_listener(transaction.session, "after_transaction_end", _call_at_end)

    def _find_changed(self, session: Session) -> set[Engine | Connection]:
        """Return the binds that the session has changes for. A loop of sends examines each change only once."""
        touched, self.touched = self.touched, WeakSet()
        states = map(instance_state, (*session.new, *session.deleted, *session.dirty)) if touched is None else touched
        mappers = {state.mapper for state in states if _is_changed(session, state)}
        self._changed |= {session.get_bind(mapper=mapper) for mapper in mappers}
        return self._changed


def list_transactions() -> Iterator[SenderTransaction]:
    """Yield the open transactions that this context has used."""
    detect_fork()
    return (each for each in _USED.get() if each.is_open)


@run_once
def watch_transactions() -> None:
    """Listen to SQLAlchemy's classes, which is safe only before other threads use them."""
    # Dialect events, because any listener on `Engine` slows down every connection of the application.
    for name in ("do_execute", "do_executemany", "do_execute_no_params"):
        event.listen(Dialect, name, _note_statement)
    event.listen(Session, "after_begin", _note_connection)
    event.listen(Session, "after_attach", _note_attached, raw=True)
    # Neither an assignment nor a deletion has an event before its flush, unless each attribute gets a listener.
    _call_after(InstanceState, "_modified_event", _note_object)
    _call_after(Session, "_delete_impl", _note_change)
    after_fork(_forget)


def _call_after(cls: type, name: str, note: Callable[..., None]) -> None:
    if (method := getattr(cls, name, None)) is None:  # a worker's checks come later, and a sender has none
        raise RuntimeError(
            f"{cls.__module__} no longer uses {name}, which the harness needs to make a job wait for its sender. "
            "Install a version of SQLAlchemy that this release of the harness supports, or upgrade the harness."
        )

    @wraps(method)
    def call_and_note(self: Any, *args: Any, **kwargs: Any) -> None:
        method(self, *args, **kwargs)
        if CURRENT.get() is None:
            note(self, *args)

    setattr(cls, name, call_and_note)


def _note_statement(*arguments: Any) -> None:
    if CURRENT.get() is not None or (execution := arguments[-1]) is None:
        return
    if (transaction := execution.root_connection.get_transaction()) is not None:
        sender = _note(transaction)
        sender.is_unwritten = False
        sender.thread = get_ident()


def _note_connection(session: Session, _: SessionTransaction, connection: Connection) -> None:
    if type(session) is WorkSession:  # it begins before the handler, and a job's own transaction is no sender
        return
    if CURRENT.get() is not None or (outermost := session.get_transaction()) is None:
        return
    sender = _note(outermost)
    # The transaction of a connection that the session was given may outlast the session's.
    if not isinstance(session.bind, Connection) and (transaction := connection.get_transaction()) is not None:
        _known[transaction] = sender


def _note_object(state: InstanceState[Any], *_: Any) -> None:
    if state.session_id and (session := state.session) is not None:
        _note_change(session, state)


def _note_attached(session: Session, state: InstanceState[Any]) -> None:
    if CURRENT.get() is None:
        _note_change(session, state)


def _note_change(session: Session, state: InstanceState[Any], *_: Any) -> None:
    if (transaction := session.get_transaction()) is not None:
        sender = _note(transaction)
        if sender.touched is not None and sender.name is None:
            sender.touched.add(state)


def _note(transaction: _Transaction) -> SqlAlchemySender:
    if (sender := _known.get(transaction)) is None:
        sender = _known[transaction] = SqlAlchemySender(transaction)
    if sender not in (used := _USED.get()):
        _USED.set((*(each for each in used if each.is_open), sender))
        for module in filter(None, map(sys.modules.get, _REQUEST_SIGNALS)):  # an app may import its framework late
            _watch_requests(module)
        if (task := get_current_worker_task()) is not None and not (is_job(task) and task.spec.atomic):
            _watch_tasks()
    return sender


# The requests or tasks of a thread share its context, so each has to forget a session that an earlier one has leaked.


@run_once
def _watch_tasks() -> None:
    signals.task_prerun.connect(_forget_before_task)


@cache
def _watch_requests(module: ModuleType) -> None:
    module.request_started.connect(_forget)


def _forget_before_task(task: Any, **_: Any) -> None:
    if not task.request.is_eager:
        _forget()


def _forget(*_: Any, **__: Any) -> None:
    _USED.set(())


def _call_at_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (callback := session.info.pop(_call_at_end, None)):
        callback()


def _is_changed(session: Session, state: InstanceState[Any]) -> bool:
    """Return whether the session's next flush will write an object."""
    if state.session is not session or (instance := state.obj()) is None:
        return False
    return state.pending or state in session._deleted or session.is_modified(instance)


def _leads_to(harness: Runtime, engine: Engine) -> bool:
    """Return whether an engine may lead to the harness's database, although by another driver, role or host name."""
    return engine.dialect.name == "postgresql" and engine.url.database == harness.database.url.database

"""Record which task has begun each session's transaction, and whether a task has succeeded and left it open.

`once()` cannot ask afterwards, and needs to know whether a rollback would discard another task's work.
"""

from dataclasses import dataclass
from threading import get_ident
from typing import Any
from weakref import WeakKeyDictionary

from celery import bootsteps, signals, states
from celery._state import get_current_worker_task
from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction

from harness.core.run_once import run_once
from harness.db.session import StoreSession, WorkSession
from harness.transaction.transaction import CURRENT
from harness.worker.spawning.inheritance import on_spawn


@dataclass(slots=True)
class TransactionOrigin:
    """Where a session's transaction has begun. Both IDs are None in a thread that runs no task."""

    task_id: str | None = None
    thread_id: int | None = None
    has_outlived_success: bool = False
    #: Whether the last task that succeeded may have left unflushed changes in it.
    may_have_changes: bool = True


_OWN_SESSIONS = (StoreSession, WorkSession)
_origins: WeakKeyDictionary[Session, TransactionOrigin] = WeakKeyDictionary()


class OriginsStep(bootsteps.Step):
    """Start recording before any task runs, because a listener cannot be added while sessions are in use."""

    def create(self, worker: Any) -> None:
        _listen()
        on_spawn(worker, _prepare_spawned_process)


def _prepare_spawned_process(_: object) -> None:
    _listen()


@run_once
def _listen() -> None:
    event.listen(Session, "after_transaction_create", _note_begin)


@run_once
def _follow_tasks() -> None:
    """An app whose sessions all belong to jobs is spared the cost of the signal."""
    signals.task_postrun.connect(_note_end)


def _note_begin(session: Session, transaction: SessionTransaction) -> None:
    job = CURRENT.get()
    if type(session) in _OWN_SESSIONS or (job is not None and session.bind is job.engine):  # these end with the job
        return
    if transaction.parent is None:
        _follow_tasks()
        task = get_current_worker_task()
        _origins[session] = TransactionOrigin() if task is None else TransactionOrigin(task.request.id, get_ident())


def _note_end(task: Any, state: str | None = None, **_: Any) -> None:
    if state in (states.RETRY, states.FAILURE) or task.request.is_eager:
        return
    for session in list_open_sessions():
        origin = _origins[session]
        if origin.thread_id == get_ident():
            origin.may_have_changes = bool(session.new or session.deleted or session.dirty)
        if origin.thread_id in (None, get_ident()):
            origin.has_outlived_success = True


def list_open_sessions() -> list[Session]:
    """Return the sessions that are in a transaction. Other threads may begin one meanwhile."""
    return [each for reference in _origins.keyrefs() if (each := reference()) is not None and each.in_transaction()]


def find_foreign_origin(session: Session, task_id: str) -> TransactionOrigin | None:
    """Return the origin of a session's transaction, or None if only attempts of this task have used it."""
    origin = _origins.get(session, TransactionOrigin(has_outlived_success=True))
    return origin if origin.has_outlived_success or origin.task_id not in (None, task_id) else None

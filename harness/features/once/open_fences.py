"""Undo the fences that a failed attempt has left uncommitted.

A session can outlive an attempt: Celery does not call `after_return` before a retry. The retry would then take the
uncommitted fence for a finished step or wait for it, or the next task would commit it without its writes.
"""

import logging
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from celery import signals, states
from sqlalchemy import Connection, Transaction
from sqlalchemy.orm import Session

from harness.core.error_names import with_name
from harness.core.errors import UsageError
from harness.features.once.caller import Caller
from harness.features.once.queries import OnceScope
from harness.features.once.restore_point import RestorePoint
from harness.jobs.invocation import Invocation

log = logging.getLogger("harness")

_FIX = (
    "Commit or roll back the session before the task ends, as `with session.begin():` does. Celery does not call "
    "after_return before a retry."
)


class _Fenced(NamedTuple):
    """One transaction in which an attempt has called `once()`."""

    scope: OnceScope
    point: RestorePoint
    caller: Caller


class _Stuck(NamedTuple):
    """A failed attempt's fence that could not be undone."""

    scope: OnceScope
    #: Whether a thread or a coroutine may still end its transaction.
    may_end: bool


#: By a job's `Invocation`, or by a plain task's request.
_attempts: "WeakKeyDictionary[Any, WeakKeyDictionary[Transaction, _Fenced]]" = WeakKeyDictionary()
_stuck: "WeakKeyDictionary[Transaction, list[_Stuck]]" = WeakKeyDictionary()


def prepare_fence(attempt: Any, scope: OnceScope, owner: Session | Connection, connection: Connection) -> None:
    """Have the fence that is about to be written undone if `attempt` fails before it has committed.

    Raises:
        UsageError: An earlier attempt has left a fence that this one would wait for, or take for a finished step.
    """
    root = connection.get_transaction() or connection.begin()
    _reject_stuck(scope, root)
    if attempt not in _attempts:
        _watch(attempt)
    transactions = _attempts.setdefault(attempt, WeakKeyDictionary())
    earlier = transactions.get(root)
    point = RestorePoint(owner, connection) if earlier is None or earlier.point.has_ended else earlier.point
    transactions[root] = _Fenced(scope, point, Caller(connection))


def _reject_stuck(scope: OnceScope, own: Transaction) -> None:
    for root, fences in _list_open(_stuck):
        if any(each.scope == scope and (root is own or not each.may_end) for each in fences):
            raise with_name(
                "once-left-open",
                UsageError(f"once() cannot continue: an earlier attempt has left its fence uncommitted. {_FIX}"),
            )


def _watch(attempt: Any) -> None:
    if isinstance(attempt, Invocation):  # one delivery can make several attempts
        attempt.after_failure = _undo
    else:
        signals.task_postrun.connect(_after_plain_task)


def _after_plain_task(task: Any, state: str | None = None, **_: Any) -> None:
    if state in (states.SUCCESS, states.IGNORED):
        _attempts.pop(task.request, None)
    else:
        _undo(task.request)


def _undo(attempt: Any) -> None:
    if (transactions := _attempts.pop(attempt, None)) is None:
        return
    for root, (scope, point, caller) in _list_open(transactions):
        if point.has_ended:
            continue
        if caller.may_continue:
            _stuck.setdefault(root, []).append(_Stuck(scope, may_end=True))
        elif not (point.is_exact and _restore(root.connection, point, caller)):
            _stuck.setdefault(root, []).append(_Stuck(scope, may_end=False))
            log.warning(
                "Task %s has failed and left a fence of once() uncommitted, among other changes that must not be "
                "discarded. A later commit would mark the step as done. %s",
                scope.job_id,
                _FIX,
            )


def _restore(connection: Connection, point: RestorePoint, caller: Caller) -> bool:
    """Return whether the fence is gone."""
    try:
        if not connection.invalidated:
            caller.run(connection, point.restore)
    except Exception as error:  # the task's own error must be the one that is reported
        log.debug("Could not undo a fence of once(): %r", error)
        return connection.invalidated
    return True


def _list_open(entries: "WeakKeyDictionary[Transaction, Any]") -> list[tuple[Transaction, Any]]:
    """Return the entries of open transactions. Unlike `items()`, this lets other threads add some meanwhile."""
    roots = [reference() for reference in entries.keyrefs()]
    return [(root, entries[root]) for root in roots if root is not None and root.is_active]

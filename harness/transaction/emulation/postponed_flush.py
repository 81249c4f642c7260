"""Postpone the flush inside a job's decorators while tasks that they may await are still writing."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack

from sqlalchemy import event
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only
from sqlalchemy.util.concurrency import in_greenlet

from harness.transaction.emulation.sessions import SessionsObserver
from harness.transaction.guesses import JobTasks


class PostponedFlush:
    """Steps in before a decorator ends a session, which would drop the handler's writes or commit half of a block.

    Args:
        flush: Keeps the handler's writes. It is None if the decorator decides whether to commit them.
    """

    def __init__(self, tasks: JobTasks, observer: SessionsObserver, flush: Callable[[], None] | None) -> None:
        self._tasks = tasks
        self._observer = observer
        self._flush = flush
        self._decorator = asyncio.current_task()
        self._sessions = list(observer.sessions)

    def watch(self, cleanup: ExitStack) -> None:
        """Watch the handler's sessions until `cleanup` is closed."""
        self._observer.before_ending = self._before_ending
        cleanup.callback(setattr, self._observer, "before_ending", None)
        for session in self._sessions:  # a `begin()` block commits without calling the session's method
            event.listen(session, "before_commit", self._end_tasks)
            cleanup.callback(event.remove, session, "before_commit", self._end_tasks)

    def _is_decorator(self) -> bool:
        return JobTasks.find() is self._tasks and self._tasks.is_called_by(self._decorator)

    def _before_ending(self, session: Session) -> None:
        if session not in self._sessions or not self._is_decorator():
            return
        self._end_tasks(session)
        flush, self._flush = self._flush, None
        if flush is not None:
            flush()

    def _end_tasks(self, session: Session) -> None:
        if not self._is_decorator() or not (users := self._tasks.list_transaction_users(besides=self._decorator)):
            return
        if in_greenlet():
            self._tasks.cancel(users)
            await_only(asyncio.wait(users))
        elif session.in_nested_transaction():  # a synchronous session cannot wait for the rollback
            self._observer.guard.fail(
                "A decorator ended the job's session while an asyncio task was inside begin_nested(). Await that task "
                "first."
            )

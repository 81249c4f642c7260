"""Run async jobs, and the test's own `AsyncSession`s, in the test's transaction."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from typing import Any

from sqlalchemy import event, inspect
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session
from sqlalchemy.util.concurrency import await_only, greenlet_spawn

from harness.app import Harness
from harness.core.errors import UsageError
from harness.db.database import Database
from harness.jobs.transactions import is_async
from harness.testing.application import find_async_engine, joined_engine, uses_django

#: Always the same thread, so that all jobs share one event loop, as they do in a worker.
_JOB_THREAD = ThreadPoolExecutor(1, thread_name_prefix="harness-test-job")


class AsyncSessions(ExitStack):
    """Joins the application's asyncio engine to the test's transaction, once the test needs that, until it exits."""

    def __init__(self, harness: Harness, database: Database) -> None:
        super().__init__()
        self._harness = harness
        self._database = database
        self._is_joined = False
        self._sessions: list[Session] = []

    def _join(self, user: str) -> None:
        if self._is_joined:
            return
        if (engine := find_async_engine(self._harness)) is None:
            raise UsageError(f"{user} needs an async engine. Pass your async_sessionmaker as Harness(app, sessions=…).")
        if not self._database.engine.dialect.is_async:
            raise UsageError(
                f"{user} runs on an async engine, which cannot join this test's synchronous transaction. Add the "
                "fixture harness_async_session to the test, and override neither harness_connection nor "
                "harness_session. harness_database_url must be the database of that engine. Or use harness_worker."
            )
        self.enter_context(joined_engine(engine, self._database))
        event.listen(engine, "before_cursor_execute", _require_await)
        self.callback(event.remove, engine, "before_cursor_execute", _require_await)
        self._is_joined = True

    @contextmanager
    def open(self) -> Iterator[Any]:
        """Provide an `AsyncSession` like those that the application's jobs get."""
        self._join("harness_async_session")
        assert self._harness.adapters.sessions is not None
        create = self._harness.adapters.sessions.resolve().create
        session = getattr(create, "session_factory", create)()
        for job in self._harness.jobs().values():  # such as SQLModel's, where `sessions=` is only an engine
            if job.session_type and type(session) in job.session_type.__mro__[1:]:
                session = job.session_type(session.bind, expire_on_commit=session.sync_session.expire_on_commit)
        self._sessions.append(session.sync_session)
        try:
            yield session
        finally:
            self._sessions.remove(session.sync_session)
            with suppress(Exception):  # the test's rollback undoes whatever is left
                _run_sync(session.sync_session.close)

    def call_as_worker(self, task: Any, deliver: Callable[[], object]) -> None:
        """Call `deliver`, which runs `task`. An async job needs a thread in which no event loop is running."""
        has_engine = find_async_engine(self._harness) is not None
        needs_thread = has_engine or (asyncio._get_running_loop() is not None and not uses_django(self._harness))
        if not (needs_thread and is_async(type(task))):
            deliver()
            return
        if has_engine:
            self._join(task.name)
        _JOB_THREAD.submit(task.app.set_current).result()
        _JOB_THREAD.submit(copy_context().run, deliver).result()

    def flush(self) -> None:
        """Send the pending changes of the test's sessions."""
        for session in self._sessions:
            _run_sync(session.flush)

    def refresh(self) -> None:
        """Reload the objects of the test's sessions. Reading an expired attribute would raise."""
        for session in self._sessions:
            _run_sync(_reload, session)


def _reload(session: Session) -> None:
    was_open = session.in_transaction()
    for instance in list(session):
        state = inspect(instance)
        try:
            if loaded := set(state.attrs.keys()) - state.unloaded:
                session.refresh(instance, loaded)
        except InvalidRequestError:  # a job has deleted it
            session.expunge(instance)
    if not was_open and session.in_transaction():
        session.commit()


def _run_sync(function: Callable[..., object], *args: Any) -> None:
    """Do what `AsyncSession.run_sync` does, without an event loop. The test's connection never suspends its caller."""
    with suppress(StopIteration):
        greenlet_spawn(function, *args).send(None)


def _require_await(*_: object) -> None:
    """Raise MissingGreenlet for a lazy load, as the driver does. The test's connection would block instead."""
    await_only(_do_nothing())


async def _do_nothing() -> None:
    pass

"""A job's transaction on Django's own connection (`database="django"`). Imported only by applications that use it."""

from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from contextvars import copy_context
from functools import cache, partial, wraps
from typing import Any

from django.db import Error as DjangoError
from django.db import connections
from django.db import transaction as django_transaction
from psycopg2.extensions import cursor as PgCursor
from psycopg2.extras import register_default_jsonb
from sqlalchemy import Engine, create_engine
from sqlalchemy.pool import NullPool

from harness.core.errors import TransactionRefused
from harness.db.borrowed import BorrowedConnection
from harness.db.cursors import CursorProxy, get_text
from harness.db.database import Database
from harness.db.drivers import Status, get_status
from harness.db.guard import rejection
from harness.db.local_settings import LocalSettings
from harness.db.statements import Effect, inspect_sql
from harness.db.transaction import JobTransaction, T, TransactionOptions


@cache
def _get_engine(driver: str) -> Engine:
    """Return an engine that only supplies the dialect."""
    return create_engine(f"postgresql+{driver}://", poolclass=NullPool)


class DjangoConnection(BorrowedConnection):
    """Lets SQLAlchemy use a Django connection. Each transaction is an `atomic()` block, so it may be nested.

    `after_commit` receives Django's `on_commit` callbacks in place of Django running them.
    """

    def __init__(self, wrapper: Any, after_commit: list[Callable[[], object]] | None = None) -> None:
        wrapper.ensure_connection()
        super().__init__(wrapper.connection)
        self.wrapper, self._after_commit = wrapper, after_commit
        self.engine = _get_engine(wrapper.Database.__name__)
        self.atomic = django_transaction.atomic(wrapper.alias)

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        """Return a cursor without Django's adapters, which leave jsonb as a string and may drop time zones."""
        if self.engine.dialect.driver == "psycopg2":
            cursor = super().cursor(*args, **({"cursor_factory": PgCursor} | kwargs))
            register_default_jsonb(cursor)
            return cursor
        import psycopg

        cursor = self.raw.cursor(*args, **kwargs) if args or kwargs else psycopg.ClientCursor(self.raw)
        for name in ("jsonb", "timestamptz"):
            oid = psycopg.adapters.types[name].oid
            loader: Any = psycopg.adapters.get_loader(oid, psycopg.pq.Format.TEXT)
            cursor.adapters.register_loader(oid, loader)
        return CursorProxy(cursor, self)

    def _begin(self) -> None:
        try:
            self.atomic.__enter__()
        except DjangoError as error:
            raise error.__cause__ or error from None

    def _commit(self) -> None:
        wrapper = self.wrapper
        if wrapper.needs_rollback:  # atomic() would roll back and report nothing
            raise TransactionRefused(_MARKED + self.guard.describe_error())
        if self._after_commit is not None and wrapper.atomic_blocks[0] is self.atomic:
            self._after_commit += [entry[1] for entry in wrapper.run_on_commit]
            wrapper.run_on_commit = []
        self.begun = False
        self.atomic.__exit__(None, None, None)

    def _rollback(self) -> None:
        while self.atomic in self.wrapper.atomic_blocks:  # including blocks that the handler never left
            with suppress(DjangoError):
                self.wrapper.atomic_blocks[-1].__exit__(Exception, None, None)

    def close(self) -> None:
        self.rollback()  # even on a broken connection, Django has to leave the block


_OVERRIDDEN = frozenset(("close", "close_if_unusable_or_obsolete", "commit", "create_cursor", "on_commit"))
_MARKED = (
    "Django has marked the job's transaction for rollback: the handler caught a database error or called "
    "set_rollback(True). Wrap that code in `with transaction.atomic():`, or raise an exception to undo the whole job."
)


class DjangoTransaction(JobTransaction):
    """A job's transaction as the outermost `atomic()` block of a Django connection."""

    def __init__(self, alias: str, database: Database, options: TransactionOptions) -> None:
        super().__init__(database, options)
        self.django_alias = alias

    def _connect(self) -> DjangoConnection:
        cleanup = self._cleanup = ExitStack()
        wrapper = self.wrapper = connections[self.django_alias]
        self._nested = wrapper.in_atomic_block and (self.options.eager or self.database.test_connection is not None)
        if not self._nested:
            self._take_over(cleanup)
        elif self.outer is not None and self.outer.django_alias == self.django_alias:
            self.enclosing = self.outer
        borrowed = DjangoConnection(wrapper, self.after_commit)
        borrowed.atomic._from_testcase = self.options.defer_commits  # permits atomic(durable=True) inside
        self._settings = LocalSettings(borrowed.run)
        self._depth = len(wrapper.savepoint_ids)
        borrowed.before_send = lambda: self._settings.switch(self._get_inner_block())
        self.engine = borrowed.engine
        previous = {name: vars(wrapper)[name] for name in _OVERRIDDEN & vars(wrapper).keys()}
        vars(wrapper).update({name: partial(self._call_method, name, getattr(wrapper, name)) for name in _OVERRIDDEN})
        wrapper.execute_wrappers.append(self._execute)
        cleanup.callback(self._restore, borrowed, previous)
        return borrowed

    def _restore(self, borrowed: DjangoConnection, methods: dict[str, Any]) -> None:
        attributes = vars(self.wrapper)
        for name in _OVERRIDDEN:
            attributes.pop(name, None)
        attributes.update(methods)
        borrowed.before_send = None
        try:
            borrowed.close()
        finally:
            self.wrapper.execute_wrappers.remove(self._execute)

    def _release(self) -> None:
        self._cleanup.close()

    def _take_over(self, cleanup: ExitStack) -> None:
        """Ensure that the job's block is the outermost one, so that leaving it really commits."""
        wrapper = self.wrapper
        if wrapper.in_atomic_block:
            raise TransactionRefused(
                f"Job {self.options.task} cannot commit, because an atomic() block was already open when it started. "
                "Look for a task_prerun receiver or an earlier task that does not leave its block."
            )
        cleanup.callback(self._discard_if_unfit)
        if not wrapper.get_autocommit():
            wrapper.rollback()
            wrapper.set_autocommit(True)
            cleanup.callback(wrapper.set_autocommit, False)

    def _discard_if_unfit(self) -> None:
        if not self.is_unfit:
            return
        if self.wrapper.connection is not None:
            self.wrapper.connection.close()  # or Django's pool would reuse it
        self.wrapper.close()

    def _call_method(self, name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Replace a method of this thread's connection object while the handler runs."""
        if not self.guard.active or self.guard.committing:
            return original(*args, **kwargs)
        if name == "on_commit":
            return self._on_commit(original, *args, **kwargs)
        if name == "create_cursor":
            return _hold(original(*args, **kwargs))
        if name == "commit" and not self.options.defer_commits:
            self.guard.fail(rejection("commit"))
        return None  # the connection stays open until the job ends

    def _on_commit(self, register: Callable[..., None], func: Any, robust: bool = False) -> None:
        if not callable(func):
            register(func)  # raises
        elif self.guard.read_only:  # no commit follows job.commit()
            func()
        else:  # it runs after the task's base class has reset its context, such as the tenant
            context = copy_context()
            register(wraps(func)(self.wrap_callback(lambda: context.run(func))), robust)

    def _execute(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        if not self.guard.active:
            return execute(sql, params, many, context)
        text, status = get_text(sql, self.raw), get_status(self.raw)
        self.guard.ended |= status == Status.IDLE and self.guard.used
        self.guard.check(text)
        block, traits = self._get_inner_block(), inspect_sql(text)
        if status == Status.OPEN and not text.startswith(("ROLLBACK TO", "RELEASE")):
            self._settings.switch(block)
            if block and traits.sets_local and traits.effect is Effect.none:
                self._settings.track(text, params)
        try:
            return execute(sql, params, many, context)
        except DjangoError as error:
            if error.__cause__ is not None:
                self.guard.note_error(error.__cause__)
            raise

    def _get_inner_block(self) -> str | None:
        """Return the savepoint of the handler's outermost `atomic()` block, which is a transaction outside a job."""
        return next(filter(None, self.wrapper.savepoint_ids[self._depth :]), None)

    def resume(self) -> None:
        self.raw.ensure_begun()
        self._depth = len(self.wrapper.savepoint_ids)
        super().resume()

    def pause(self) -> None:
        super().pause()
        self._settings.switch(None)
        self._settings = LocalSettings(self.raw.run)

    def _in_savepoint(self) -> bool:
        return len(self.wrapper.savepoint_ids) > self._depth or super()._in_savepoint()

    def _verify(self) -> None:
        if self.wrapper.needs_rollback:
            raise TransactionRefused(_MARKED + self.guard.describe_error())
        if self.wrapper.atomic_blocks[-1:] != [self.raw.atomic]:
            raise TransactionRefused("The handler returned without leaving an atomic() block that it had entered.")
        super()._verify()

    def _follows_swallowed_error(self, error: Exception) -> bool:
        broken = isinstance(error, django_transaction.TransactionManagementError) and self.wrapper.needs_rollback
        return bool(broken) or super()._follows_swallowed_error(error)

    @property
    def is_used(self) -> bool:
        return super().is_used or bool(self.wrapper.run_on_commit)

    def resolve(self, awaitable: Awaitable[T]) -> T:
        from asgiref.sync import async_to_sync  # runs the async ORM's queries in this thread, on this connection

        async def wait() -> T:
            return await awaitable

        return async_to_sync(wait)()


def _hold(cursor: Any) -> Any:
    """Let the server-side cursor of `QuerySet.iterator()` outlive a checkpoint, as it outlives ordinary commits."""
    if getattr(cursor, "name", None):
        setattr(cursor, "withhold" if isinstance(cursor, PgCursor) else "_withhold", True)
    return cursor

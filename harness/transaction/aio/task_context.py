"""The context variables through which a transaction informs whatever follows a job's asyncio tasks."""

from collections.abc import Callable
from contextvars import ContextVar

#: True inside `job.outside_transaction()`, even for a job that has no transaction.
IS_OUTSIDE: ContextVar[bool] = ContextVar("harness_is_outside", default=False)
#: Called before each statement on a job's connection. It raises in a task that has outlived its handler.
ON_STATEMENT: ContextVar[Callable[[], None] | None] = ContextVar("harness_on_statement", default=None)

"""Keep a transaction from committing without a job whose `enqueue` or `receive` was not awaited."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session

from harness.core.errors import UsageError
from harness.transaction.transaction import current_transaction
from harness.transaction.types import UnawaitedCall

#: The attribute of a session or connection that holds its calls, each with the transaction that was open at the time.
_CALLS = "harness_unawaited"


def require_await[T](session: Any, method: str, run: Callable[[], Coroutine[Any, Any, T]]) -> Coroutine[Any, Any, T]:
    """Return a coroutine for `run`. Until it has finished, neither `session` nor the running job can commit."""
    call = UnawaitedCall(
        f"harness.{method}() was called with an asynchronous session but not awaited, so the transaction would commit "
        f"without its job. Write `await harness.{method}(…)`. If you commit more than once, build each call in the "
        "transaction that awaits it."
    )
    sync = session.sync_session if hasattr(session, "sync_session") else session.sync_connection
    owners = (sync, getattr(sync, "bind", None))
    registries = [_watch(owner) for owner in owners if isinstance(owner, Session | Connection)]
    for calls, transaction in registries:
        calls[call] = transaction
    if (job := current_transaction()) is not None:
        job.unawaited.add(call)

    async def wait() -> T:
        try:
            return await run()
        finally:
            for calls, _ in registries:
                del calls[call]
            if job is not None:
                job.unawaited.discard(call)

    wait.__qualname__ = f"Harness.{method}"  # for Python's own warning
    return wait()


def _watch(owner: Session | Connection) -> tuple[dict[UnawaitedCall, object], object]:
    """Return the calls that `owner` checks before each commit, and its open transaction."""
    if _CALLS not in vars(owner):
        vars(owner)[_CALLS] = {}
        if isinstance(owner, Session):
            event.listen(owner, "before_commit", _check_session)
        else:
            event.listen(owner, "commit", _check_connection)
    if isinstance(owner, Connection) and not owner.in_transaction():  # in which case there is no event
        vars(owner)["commit"] = partial(_commit_connection, owner)
    return vars(owner)[_CALLS], owner.get_transaction()


def _find_problem(owner: Session | Connection) -> UsageError | None:
    """Return the error for a call of this transaction. One of a transaction that was rolled back does not count."""
    calls: dict[UnawaitedCall, object] = vars(owner)[_CALLS]
    current = (None, owner.get_transaction())
    return next((UsageError(call.problem) for call, transaction in calls.items() if transaction in current), None)


def _check_session(session: Session) -> None:
    if not session.in_nested_transaction() and (problem := _find_problem(session)):
        raise problem


def _check_connection(connection: Connection) -> None:
    if problem := _find_problem(connection):
        connection.connection.rollback()  # SQLAlchemy assumes that a failed commit has ended the transaction
        raise problem


def _commit_connection(connection: Connection) -> None:
    if not connection.in_transaction() and (problem := _find_problem(connection)):
        raise problem
    Connection.commit(connection)

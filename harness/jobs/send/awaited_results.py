"""Act when a sender waits for the result of a task that is in turn waiting for the sender.

A job that waits for the sender's transaction is released. A task that is only sent at the commit of the running job
cannot be, so an endless wait for it is refused.
"""

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any

from celery.result import AsyncResult, ResultSet

from harness.core.errors import TransactionRefused
from harness.core.run_once import run_once
from harness.failures.reasons import WAITED_FOR_SEND
from harness.jobs.send.senders.messages import best_effort, list_transactions
from harness.runtime import Runtime
from harness.transaction.transaction import CURRENT, current_transaction
lazy from harness.jobs.send.senders.naming import release

#: The attribute of a result that holds the transactions in which it was created.
_CREATED_IN = "_harness_created_in"


@run_once
def watch_results() -> None:
    """Wrap the methods that wait for a result. Reading `state` is no wait: a view often puts it in its response."""
    for cls, name in ((AsyncResult, "get"), (AsyncResult, "wait"), (ResultSet, "iter_native")):
        setattr(cls, name, _before_blocking(getattr(cls, name)))
    AsyncResult.ready = _before_polling(AsyncResult.ready)  # type: ignore[method-assign]
    AsyncResult.__init__ = _note_transactions(AsyncResult.__init__)  # type: ignore[method-assign]


def _note_transactions(init: Callable[..., None]) -> Callable[..., None]:
    """Let a result remember its sender, which may wait for it in a thread that has another context."""

    @wraps(init)
    def create(result: Any, *args: Any, **kwargs: Any) -> None:
        init(result, *args, **kwargs)
        if CURRENT.get() is None and (transactions := list_transactions()):
            setattr(result, _CREATED_IN, transactions)

    return create


def _before_blocking(wait: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(wait)
    def block(result: Any, timeout: float | None = None, *args: Any, **kwargs: Any) -> Any:
        if not getattr(result, "ignored", False):  # Celery would not wait
            _release(result)
            if not timeout:
                _reject_endless_wait(result)
        return wait(result, timeout, *args, **kwargs)

    return block


def _before_polling(ready: Callable[..., bool]) -> Callable[..., bool]:
    @wraps(ready)
    def poll(result: Any) -> bool:
        _release(result)
        return ready(result)

    return poll


def _release(result: Any) -> None:
    own = list_transactions()
    first = next(iter(getattr(result, "results", None) or ()), result)  # a group's members are created together
    for sender in {*own, *getattr(first, _CREATED_IN, ())}:
        if not (sender.name and sender.sends and sender.is_open):
            continue
        sends = {send for each in _list_ids(result) for send in sender.sends.get(each, ())}
        for send in sends - sender.released:
            with best_effort():
                release(Runtime.of(result.app), sender, send, is_own=sender in own)


def _reject_endless_wait(result: Any) -> None:
    transaction = current_transaction()
    if transaction is None or not transaction.changes.has_sent:
        return
    # The ID of a duplicate may have its result already.
    if not transaction.changes.sent_ids.isdisjoint(_list_ids(result)) and not result.ready():
        raise TransactionRefused(
            f"Job {transaction.options.task} would wait forever for the result of {result}. {WAITED_FOR_SEND}"
        )


def _list_ids(result: Any, *, with_parents: bool = True) -> Iterator[str]:
    """Yield the IDs of a result, of its members and of the steps before it."""
    while result is not None:
        if (own := getattr(result, "id", None)) is not None:
            yield own
        for member in getattr(result, "results", None) or ():
            # The members of a group have its parent, or that of a chain of their own.
            yield from _list_ids(member, with_parents=member.parent is not result.parent)
        result = result.parent if with_parents else None

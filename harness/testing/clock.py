"""Control retry delays and the passage of time in tests."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import tenacity.wait
from sqlalchemy import ColumnElement, func, select, update
from sqlalchemy.orm import Session

from harness.core import policy as wait
from harness.core.failure import classify
from harness.core.policy import Policy, Retry, decide
from harness.store.fence import Key
from harness.store.inbox import InboxRow, seconds
from harness.store.store import Store
from harness.store.tables import tables_of


def delays(policy: Any, error: BaseException | None = None, *, queue: str = "", most: int = 100) -> list[float]:
    """Compute the retry delays of a job that always fails.

    Args:
        policy: A `Policy` or a job.
        error: The exception that each attempt raises. Defaults to a transient one.
        queue: The queue whose policy applies to the job.
        most: The maximum number of delays to return.

    Returns:
        The delay before each retry, in seconds.
    """
    spec = getattr(policy, "spec", None)
    found: Policy = policy if spec is None else spec.policy_for(queue)
    failure = (spec.classify if spec else classify)(error or RuntimeError("simulated failure"))
    drawn: list[float] = []
    attempt = 1
    while len(drawn) < most:
        decision = decide(failure, attempt, found, sum(drawn))
        if not isinstance(decision, Retry):
            break
        drawn.append(decision.delay)
        attempt += decision.spends_attempt
    return drawn


@contextmanager
def steady_jitter(at: float = 0.5) -> Iterator[None]:
    """Make `harness.backoff` and tenacity's random waits deterministic inside the block.

    Args:
        at: The position in each delay's range, from 0 (shortest) to 1 (longest).

    Raises:
        ValueError: `at` is out of range.
    """
    if not 0 <= at <= 1:
        raise ValueError(f"at={at!r} must be from 0 (the shortest wait) to 1 (the longest).")
    modules: list[Any] = [wait, tenacity.wait]
    before = [module.random for module in modules]
    for module in modules:
        module.random = _Steady(at)
    try:
        yield
    finally:
        for module, own in zip(modules, before, strict=True):
            module.random = own


class _Steady:
    """A stand-in for the `random` module, with deterministic `uniform` and `random`."""

    def __init__(self, at: float) -> None:
        self.at = at

    def uniform(self, a: float, b: float) -> float:
        return a + (b - a) * self.at

    def random(self) -> float:
        return self.at

    def __getattr__(self, name: str) -> Any:
        return getattr(random, name)


class Clock:
    """Simulate time by backdating this transaction's inbox rows, because `now()` is fixed within a transaction."""

    def __init__(self, schema: str, service: str) -> None:
        self.store, self.service = Store.of(schema), service
        self.table = tables_of(schema).inbox

    def next(self, session: Session) -> tuple[Key, float] | None:
        """Return the next job's key and the seconds until it is due, or None if no job is waiting."""
        t = self.table
        due: Any = func.coalesce(t.c.leased_until, t.c.available_at)
        row = session.execute(
            select(t.c.job_id, t.c.consumer, func.extract("epoch", due - func.now()).label("due_in"))
            .where(*self._mine())
            .order_by(due, t.c.id)
            .limit(1)
        ).first()
        return None if row is None else (Key(row.job_id, row.consumer), max(0.0, float(row.due_in)))

    def advance(self, session: Session, duration: float) -> None:
        """Advance time by `duration` seconds."""
        t = self.table
        times = (t.c.created_at, t.c.available_at, t.c.leased_until)
        session.execute(
            update(t).where(*self._mine()).values({column.name: column - seconds(duration) for column in times})
        )

    def lease(self, session: Session, key: Key) -> InboxRow | None:
        """Lease and return a row as the relay would."""
        t = self.table
        session.execute(
            update(t)
            .where(t.c.job_id == key.job_id, t.c.consumer == key.consumer)
            .values(
                dispatches=t.c.dispatches + 1,
                deliveries=t.c.deliveries + func.least(1, func.greatest(0, 1 - t.c.dispatches)),
                leased_until=func.now() + seconds(300.0),
            )
        )
        return self.store.inbox.find(session, key)

    def _mine(self) -> Iterator[ColumnElement[bool]]:
        yield self.table.c.service == self.service
        yield self.table.c.xid == func.pg_current_xact_id()

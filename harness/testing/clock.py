"""Control retry delays and the passage of time in tests."""

import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from typing import Any

import tenacity.wait
from sqlalchemy import ColumnElement, Executable, Table, func, select, text, update
from sqlalchemy.orm import Session

from harness.failures import policy as wait
from harness.failures.failure import classify
from harness.failures.policy import Policy, Retry, decide
from harness.features.limits.values import Limit
from harness.schema.relay_error import WAITS_FOR
from harness.schema.tables import tables_of
from harness.store.fence import Key
from harness.store.inbox import InboxRow, seconds
from harness.store.store import Store
from harness.testing import limits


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
    error = error or RuntimeError("simulated failure")
    failure = spec.classify(error) if spec else replace(classify(error), error=error)
    found: Policy = policy if spec is None else spec.policy_for(queue, failure)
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
        self.store = Store.of(schema)
        self.service = service
        #: The app's limits by name.
        self.limits: Mapping[str, Limit] = {}
        self.table = tables_of(schema).inbox

    def next(self, session: Session) -> tuple[Key, float] | None:
        """Return the next job's key and the seconds until it is due, or None if no job is waiting."""
        row = session.execute(_select_next(self.store, self.service)).first()
        timed = None if row is None else (Key(row.job_id, row.consumer), max(0.0, float(row.due_in)))
        paced = limits.find_next_start(session, self.store, self.service, self.limits) if self.limits else None
        return min(filter(None, (timed, paced)), key=lambda found: found[1], default=None)

    def advance(self, session: Session, duration: float) -> None:
        """Advance time by `duration` seconds."""
        t = self.table
        times = (t.c.created_at, t.c.available_at, t.c.leased_until)
        session.execute(
            update(t)
            .where(*_is_mine(t, self.service))
            .values({column.name: column - seconds(duration) for column in times})
        )
        limits.advance(session, self.store, self.service, duration)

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
                relay_error=None,
            )
        )
        return self.store.inbox.find(session, key)

    def lease_if_due(self, session: Session, key: Key) -> InboxRow | None:
        """Like `lease`, but return None for a row that is not due."""
        t = self.table
        is_due = func.coalesce(t.c.leased_until, t.c.available_at) <= func.now()
        found = session.scalar(select(is_due).where(t.c.job_id == key.job_id, t.c.consumer == key.consumer))
        return self.lease(session, key) if found else None


def _is_mine(inbox: Table, service: str) -> tuple[ColumnElement[bool], ...]:
    return inbox.c.service == service, inbox.c.xid == func.pg_current_xact_id()


@cache
def _select_next(store: Store, service: str) -> Executable:
    """Build the query for the next job once, which takes longer than running it."""
    t = store.inbox.table
    due: Any = func.coalesce(t.c.leased_until, t.c.available_at)
    # A job that went back to its queue without failing comes after the messages that were in it.
    is_requeued = (t.c.generation != 0) & (func.jsonb_array_length(t.c.failures) == 0) & t.c.letter_id.is_(None)
    is_in_line = t.c.relay_error.startswith(WAITS_FOR) & (t.c.available_at <= func.now()) & (due > func.now())
    has_turn = t.c.sequence.is_(None) | text(f"({store.order.is_first(t.fullname)})")
    return (
        select(t.c.job_id, t.c.consumer, func.extract("epoch", due - func.now()).label("due_in"))
        .where(*_is_mine(t, service), is_in_line.is_not(True), has_turn)
        .order_by(due, is_requeued, t.c.id)
        .limit(1)
    )

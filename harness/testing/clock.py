"""Control retry delays and the passage of time in tests."""

import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from typing import Any

import tenacity.wait
from sqlalchemy import ColumnElement, DateTime, Executable, Table, func, literal_column, select, text, update
from sqlalchemy.orm import Session

from harness.db.dbapi.direct import DirectSql
from harness.failures import policy as policies
from harness.failures.failure import classify
from harness.failures.policy import Policy, Retry, decide
from harness.features.limits.queries import LimitKeys
from harness.features.limits.step import find_allowances
from harness.features.limits.values import Allowance, Limit
from harness.features.unique.queries import UniqueJobs
from harness.schema.relay_error import WAITS_FOR
from harness.schema.tables import PRIORITY_CLASS
from harness.store.fence import Key
from harness.store.inbox import InboxRow, seconds
from harness.store.leases.holders import RATE, SLOT
from harness.store.store import Store
from harness.testing.patching import attribute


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
    with attribute(policies, "random", _Steady(at)), attribute(tenacity.wait, "random", _Steady(at)):
        yield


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
        self.table = self.store.inbox.table

    def next(self, session: Session) -> tuple[Key, float] | None:
        """Return the next job's key and the seconds until it is due, or None if no job is waiting."""
        row = session.execute(_select_next(self.store, self.service)).first()
        timed = None if row is None else (Key(row.job_id, row.consumer), max(0.0, float(row.due_in)))
        paced = _find_next_start(session, self.store, self.service, self.limits) if self.limits else None
        return min(filter(None, (timed, paced)), key=lambda found: found[1], default=None)

    def advance(self, session: Session, duration: float) -> None:
        """Backdate the jobs, and the service's rates, holds, slots and unique keys, by `duration` seconds."""
        t = self.table
        times = (t.c.created_at, t.c.available_at, t.c.leased_until)
        session.execute(
            update(t)
            .where(*_is_mine(t, self.service))
            .values({column.name: column - seconds(duration) for column in times})
        )
        if not self.store.get(LimitKeys).exists(session):
            return
        kept = ("sent_at", "expires_at", "holders_from")
        for table in (self.store.get(LimitKeys).table, self.store.get(UniqueJobs).table, self.store.holders.table):
            columns = [each for each in table.c if isinstance(each.type, DateTime) and each.name not in kept]
            values = {column.name: column - seconds(duration) for column in columns}
            session.execute(update(table).where(table.c.service == self.service).values(values))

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


def _find_next_start(
    session: Session, store: Store, service: str, limits: Mapping[str, Limit]
) -> tuple[Key, float] | None:
    """Return the next job that a rate permits and the seconds until it does, or None if no job waits for one."""
    if not store.waiters.list_names(DirectSql.of(session), service, "", 1, f"{RATE}:"):
        return None
    t = store.inbox.table
    starts = []
    line = select(t.c.job_id, t.c.consumer, t.c.relay_error)
    keys = store.get(LimitKeys).table
    if store.get(LimitKeys).has_lines(session):
        is_awaited = (keys.c.service == service) & (t.c.relay_error == f"{WAITS_FOR}{RATE}:" + keys.c.name)
        line = line.outerjoin(keys, is_awaited).order_by(keys.c.priority_order * literal_column(PRIORITY_CLASS))
    line = line.order_by(t.c.created_at, t.c.id)
    heads: dict[str, Key] = {}
    line = line.where(*_is_mine(t, service), t.c.relay_error.like(f"{WAITS_FOR}{RATE}:%"))
    for job_id, consumer, reason in session.execute(line):
        heads.setdefault(reason.removeprefix(WAITS_FOR), Key(job_id, consumer))
    allowances = find_allowances(heads, limits)
    keeps_start = ~func.coalesce(t.c.relay_error, "").like(f"{WAITS_FOR}{SLOT}:%")
    for name, state in store.get(LimitKeys).lock_states(session, service, allowances).items():
        head = heads[f"{RATE}:{name}"]
        wait = state.meter.get_wait((allowances[name] or Allowance()).overridden_by(state.override))
        for_other = keys.join(t, (t.c.id == keys.c.reserved_for) & (t.c.job_id != head.job_id) & keeps_start)
        reserved = select(func.extract("epoch", keys.c.reserved_until - func.now())).select_from(for_other)
        seconds_left = session.scalar(reserved.where(keys.c.service == service, keys.c.name == name))
        starts.append((head, max(wait, float(seconds_left or 0))))
    return min(starts, key=lambda start: start[1], default=None)

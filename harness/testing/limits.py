"""Simulate what the passage of time and other workers do to unique jobs and limits."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from sqlalchemy import DateTime, func, literal_column, select, update
from sqlalchemy.orm import Session

from harness.arguments.validation import Arguments
from harness.core.errors import UsageError
from harness.db.dbapi.direct import DirectSql
from harness.delivery import leases
from harness.delivery.context import Context, MustWait
from harness.delivery.types import JobSpec
from harness.features.limits.queries import LimitKeys
from harness.features.limits.step import LimitsStep, find_allowances
from harness.features.limits.values import Allowance, Limit
from harness.features.unique.queries import UniqueJobs
from harness.features.unique.step import UniqueStep
from harness.outcomes.outcome import Deferred, Duplicate, Outcome, Stale
from harness.schema.relay_error import WAITS_FOR
from harness.schema.tables import PRIORITY_CLASS
from harness.store.fence import Key
from harness.store.inbox import seconds
from harness.store.leases.holders import RATE, SLOT
from harness.store.store import Store


def find_next_start(
    session: Session, store: Store, service: str, limits: Mapping[str, Limit]
) -> tuple[Key, float] | None:
    """Return the next job that a rate permits and the seconds until it does, or None if no job waits for one."""
    if not store.waiters.list_names(DirectSql.of(session), service, "", 1, f"{RATE}:"):
        return None
    t = store.inbox.table
    starts = []
    mine = (t.c.service == service, t.c.xid == func.pg_current_xact_id())
    line = select(t.c.job_id, t.c.consumer, t.c.relay_error)
    keys = store.get(LimitKeys).table
    if store.get(LimitKeys).has_lines(session):
        is_awaited = (keys.c.service == service) & (t.c.relay_error == f"{WAITS_FOR}{RATE}:" + keys.c.name)
        line = line.outerjoin(keys, is_awaited).order_by(keys.c.priority_order * literal_column(PRIORITY_CLASS))
    line = line.order_by(t.c.created_at, t.c.id)
    heads: dict[str, Key] = {}
    for job_id, consumer, reason in session.execute(line.where(*mine, t.c.relay_error.like(f"{WAITS_FOR}{RATE}:%"))):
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


def advance(session: Session, store: Store, service: str, duration: float) -> None:
    """Backdate the service's rates, holds, slots and unique jobs by `duration` seconds."""
    for table in (
        (store.get(LimitKeys).table, store.get(UniqueJobs).table, store.holders.table)
        if store.get(LimitKeys).exists(session)
        else ()
    ):
        kept = ("sent_at", "expires_at", "holders_from")
        times = [it for it in table.c if isinstance(it.type, DateTime) and it.name not in kept]
        values = {column.name: column - seconds(duration) for column in times}
        session.execute(update(table).where(table.c.service == service).values(values))


def is_attempt(spec: JobSpec, outcome: Outcome) -> bool:
    """Return False for a delivery that only made a job wait for its key or limit, or found that it was merged."""
    if isinstance(outcome, Deferred):
        return bool(outcome.attempt) or not (spec.unique or spec.limits)
    return spec.unique is None or not isinstance(outcome, Stale | Duplicate)


@contextmanager
def occupy(context: Context, arguments: Arguments) -> Iterator[None]:
    """Hold a job's unique key and limits inside the block. Raises UsageError if the job could not start."""
    assert context.spec is not None
    steps = [step for step in context.spec.steps if isinstance(step, UniqueStep | LimitsStep)]
    if not steps:
        raise UsageError(f"{context.spec.task} has neither unique= nor limits=, so a run of it holds nothing.")
    with context.begin("acquire") as session:
        for step in steps:
            if isinstance(wait := step.acquire(context, arguments, session), MustWait):
                raise UsageError(f"{context.spec.task} cannot be running: it would have to wait for {wait.name}.")
    try:
        yield
    finally:
        leases.release(context)

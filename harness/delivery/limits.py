"""The steps of a job with limits: take a slot of each and pay for its start, or wait in the inbox.

A release wakes the next job that waits for a slot. Those that wait for a rate are given start times by `pace`, and the
relay publishes each a little early, so that the broker's latency does not lower the rate.
"""

import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from sqlalchemy.orm import Session

from harness.core.limits import Allowance, Limit, Meter
from harness.core.outcome import Dead, Deferred, Outcome
from harness.core.policy import MAX_DELAY
from harness.core.validation import Arguments
from harness.db.direct import DirectSql
from harness.delivery import leases
from harness.delivery.context import Context, Result, Wait
from harness.delivery.steps import OptionStep
from harness.delivery.unique import BuildKey
from harness.store.holders import RATE
from harness.store.limits import SLOT, KeyState, LimitKeys, build_key_name
from harness.store.store import Store

#: Seconds: how far ahead waiting jobs get start times, how early each is published, and how long it may then wait in
#: its worker.
HORIZON, LEAD, MAX_SLEEP = 1.5, 0.1, 0.3
#: Any job waits this many seconds in its worker, because going through the inbox would take longer.
_NO_WAIT = 0.002
#: The most jobs of one key that get a start time at once.
MAX_SCHEDULED = 2000


class LimitKey(NamedTuple):
    """The key of `limit` that a job counts against."""

    limit: Limit
    name: str

    @property
    def slot(self) -> str:
        return f"{SLOT}:{self.name}"

    @property
    def rate(self) -> str:
        return f"{RATE}:{self.name}"


@dataclass
class _Run:
    """What a delivery's later hooks need to know."""

    keys: list[LimitKey]
    #: The key for whose rate the job is about to be the first waiter without a start time.
    unpaced: LimitKey | None = None
    delay: float = 0.0
    #: The spacing that was charged for each key, and the key's debt before that.
    charges: dict[str, Meter] = field(default_factory=dict)


@dataclass(frozen=True, eq=False)
class LimitsStep(OptionStep):
    """What `limits=` adds to the executor. `limits` is sorted by name, which is the order of their locks."""

    limits: tuple[tuple[Limit, BuildKey | None], ...]

    def list_keys(self, arguments: Arguments, tenant: str | None) -> Iterator[LimitKey]:
        for limit, build_key in self.limits:
            key = None if build_key is None else build_key(arguments, tenant)
            if build_key is None or key is not None:
                yield LimitKey(limit, build_key_name(limit.name, key))

    def acquire(self, context: Context, arguments: Arguments, session: Session) -> Result | None:
        run = context.notes[self] = _Run([*self.list_keys(arguments, context.delivery.arrival.tenant)])
        store, sql, service = _get_keys(context), DirectSql.of(session), context.delivery.arrival.service
        store.require(sql)
        states = [store.read(sql, service, key.name) for key in run.keys]
        allowances = [key.limit.allowance.overridden_by(it.override) for key, it in zip(run.keys, states, strict=True)]
        for key, allowance in zip(run.keys, allowances, strict=True):
            if allowance.concurrency and not leases.take(context, session, key.slot, allowance.concurrency):
                return Wait(key.slot)
        # Only a job that has waited before may have been published early. A flood of new ones must not hold workers.
        patience = MAX_SLEEP if context.delivery.generation and _is_real(context) else _NO_WAIT
        for key, state, allowance in zip(run.keys, states, allowances, strict=True):
            delay = self._charge(context, sql, key, state, allowance, patience)
            if delay is None:
                has_backlog = store.has_earlier(sql, leases.get_place(context, key.rate), unscheduled=True)
                run.unpaced = None if has_backlog else key
                return Wait(key.rate)
            run.delay = max(run.delay, delay)
        return None

    def _charge(
        self, context: Context, sql: DirectSql, key: LimitKey, state: KeyState, allowance: Allowance, patience: float
    ) -> float | None:
        """Pay for a start and return the seconds until it, or None if the job has to wait in the inbox."""
        if (delay := state.meter.get_wait(allowance)) > patience:
            return None
        # Jobs that could start soon have been promised start times, so the line is worth a query only then.
        may_have_line = state.meter.promised > 0 or not _is_real(context)
        if may_have_line and context.store.limits.has_earlier(sql, leases.get_place(context, key.rate)):
            return None
        if allowance.spacing is not None:
            meter = _get_keys(context).charge(sql, context.delivery.arrival.service, key.name, allowance.spacing)
            delay, context.notes[self].charges[key.name] = meter.get_wait(allowance), meter
        return delay if delay <= patience else None

    def before_handler(self, context: Context) -> None:
        if (run := context.notes.get(self)) and run.delay:
            time.sleep(run.delay)

    def after_outcome(self, context: Context, outcome: Outcome) -> None:
        run: _Run | None = context.notes.get(self)
        if run is None or not isinstance(outcome, Deferred | Dead):
            return
        store, service, failure = context.store, context.delivery.arrival.service, outcome.failure
        if not _is_real(context) and (isinstance(outcome, Dead) or outcome.attempt):
            _restore_charges(context, run.charges)
        if held := [key for key in run.keys if key.limit.name in failure.holds]:
            with context.begin("hold_limit") as session:
                for key in held:
                    store.limits.hold(DirectSql.of(session), service, key.name, min(failure.delay or 0.0, MAX_DELAY))
        if run.unpaced is not None and _is_real(context):
            with context.begin("pace") as session:
                allowances = {run.unpaced.name: run.unpaced.limit.allowance}
                if pace(session, store, service, allowances):
                    store.waiters.notify(DirectSql.of(session), service)


def _is_real(context: Context) -> bool:
    """Return False under the pytest plugin, which moves the clock instead of waiting."""
    return context.database.test_connection is None


def _get_keys(context: Context) -> LimitKeys:
    return context.store.limits if _is_real(context) else context.store.limits.frozen


def _restore_charges(context: Context, charges: Mapping[str, Meter]) -> None:
    """In a test's transaction, a failed job's rollback also undoes what it was charged."""
    limits, service = _get_keys(context), context.delivery.arrival.service
    with context.begin("acquire") as session:
        for name, before in charges.items():
            if limits.read(DirectSql.of(session), service, name).meter.debt < before.debt + (before.spacing or 0.0) / 2:
                limits.charge(DirectSql.of(session), service, name, before.spacing or 0.0)


def find_allowances(names: Collection[str], limits: Mapping[str, Limit]) -> dict[str, Allowance | None]:
    """Map the keys whose rates are among the names that jobs wait for to their defined allowances.

    That is None for a limit that this process does not know.
    """
    keys = [name.removeprefix(f"{RATE}:") for name in names if name.startswith(f"{RATE}:")]
    return {key: limit.allowance if (limit := limits.get(key.partition(":")[0])) else None for key in keys}


def pace(session: Session, store: Store, service: str, allowances: Mapping[str, Allowance | None]) -> int:
    """Give start times to the jobs that the rates of these keys will soon permit. Return their number."""
    plans = []
    for name, state in store.limits.lock_states(session, service, allowances).items():
        allowance = (allowances[name] or _assume_allowance(state.meter)).overridden_by(state.override)
        if starts := state.meter.schedule(allowance, HORIZON, MAX_SCHEDULED):
            delays = [max(start - LEAD, 0.0) for start in starts]
            promised = state.meter.get_promised(allowance)
            plans.append({"name": name, "delays": delays, "promised": promised, "spacing": allowance.spacing or 0.0})
    return store.limits.schedule(session, service, plans) if plans else 0


def _assume_allowance(meter: Meter) -> Allowance:
    """Return the rate at which workers have last charged a key."""
    return Allowance(rate=f"1/{meter.spacing:.6f}s" if meter.spacing else None)

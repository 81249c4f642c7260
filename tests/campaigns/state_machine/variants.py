"""Variants of the harness that each violate one invariant. The state machine must detect them all.

Bugs that need three rare events in a row are covered by the exhaustive search in tests/campaigns/model.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import delete, text

from harness.delivery.conflicts import conflict_failure, utc_now
from harness.delivery.context import Held, NotOwner
from harness.failures.failure import Reason
from harness.outcomes.outcome import Dead
from harness.store.dead_letters import DeadLetter, DeadLetters
from harness.store.fence import FenceState
from harness.store.fence_pruning import FencePruning
from harness.store.inbox import Inbox
from harness.store.store import Store

Variant = Callable[[pytest.MonkeyPatch], None]


def failure_recorded_without_fence(patch: pytest.MonkeyPatch) -> None:
    def own(context, session, state, **_):
        copy = context.delivery
        if copy.generation is None:
            return Held()
        row = context.store.inbox.lock(session, copy.key, copy.generation)
        return Held(row) if row else NotOwner()

    patch.setattr("harness.delivery.retry_decision.take_ownership", own)


def prune_ignores_inbox(patch: pytest.MonkeyPatch) -> None:
    def prune(self: FencePruning, session: Any, old: Any, *args: Any, **kwargs: Any) -> tuple[int, None]:
        condition = text("starts_with(consumer, :whose) AND processed_at < now() - CAST(:ttl AS interval)")
        parameters = {"whose": f"{old.service}/", "ttl": old.ttl}
        return int(session.execute(delete(self.table).where(condition), parameters).rowcount), None

    patch.setattr(FencePruning, "prune", prune)


def retry_keeps_generation(patch: pytest.MonkeyPatch) -> None:
    usual = Inbox.defer

    def defer(self: Inbox, session: Any, row_id: int, **how: Any) -> None:
        t = self.table
        before = session.execute(t.select().where(t.c.id == row_id)).one().generation
        usual(self, session, row_id, **how)
        session.execute(t.update().where(t.c.id == row_id).values(generation=before))

    patch.setattr(Inbox, "defer", defer)


def direct_delivery_takes_waiting_fence(patch: pytest.MonkeyPatch) -> None:
    fence = Store.of("core").fence
    patch.setitem(fence._sql, False, fence._sql[True])


def relayed_delivery_takes_any_fence(patch: pytest.MonkeyPatch) -> None:
    fence = Store.of("core").fence
    patch.setitem(fence._sql, True, fence._sql[True].replace(" WHERE fence.state = 'waiting'", ""))


def deliveries_are_not_counted(patch: pytest.MonkeyPatch) -> None:
    def count(context, *, will_run=False):
        context.delivery = replace(context.delivery, redelivered=False, dispatches=1)
        return 1

    patch.setattr("harness.delivery.executor.count_delivery", count)


def success_leaves_dead_letter_open(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DeadLetters, "resolve", lambda self, session, key, *_: None)


def dead_letter_leaves_inbox_row(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Inbox, "remove", lambda self, session, key: False)


def replay_reuses_generation(patch: pytest.MonkeyPatch) -> None:
    usual = Inbox.add

    def add(self: Inbox, session: Any, arrival: Any, **how: Any) -> bool:
        return usual(self, session, arrival, **(how | {"fresh": False}))

    patch.setattr(Inbox, "add", add)


def conflict_treated_as_duplicate(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("harness.delivery.protocol.find_conflict", lambda *_: None)


def conflict_overwrites_original(patch: pytest.MonkeyPatch) -> None:
    def record(context, found, named=None):
        database, store, copy = context.database, context.store, context.delivery
        failure = conflict_failure(copy.arrival.job_id, found.known, found.mine)
        entry = failure.to_dict() | {"at": utc_now(), "attempt": 0, "worker": ""}
        with database.begin() as session:
            store.fence.set_state(session, copy.key, FenceState.DEAD)
            more = {"attempts": 0, "deliveries": 1, "failures": [entry], "payload": None}
            letter = store.dead_letters.write(session, copy.arrival, reason=Reason.conflict, **more)
        return Dead(Reason.conflict, 0, failure, letter)

    patch.setattr("harness.delivery.executor.record_conflict", record)


def conflict_replayed_under_original_id(patch: pytest.MonkeyPatch) -> None:
    usual: Any = DeadLetter.arrival.fget  # type: ignore[attr-defined]

    def arrival(self: DeadLetter) -> Any:
        return replace(usual(self), job_id=self.job_id.partition("#")[0])

    patch.setattr(DeadLetter, "arrival", property(arrival))


VARIANTS: tuple[Variant, ...] = (
    conflict_treated_as_duplicate,
    conflict_overwrites_original,
    conflict_replayed_under_original_id,
    failure_recorded_without_fence,
    prune_ignores_inbox,
    retry_keeps_generation,
    direct_delivery_takes_waiting_fence,
    relayed_delivery_takes_any_fence,
    deliveries_are_not_counted,
    success_leaves_dead_letter_open,
    dead_letter_leaves_inbox_row,
    replay_reuses_generation,
)

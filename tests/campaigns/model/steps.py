"""The model's transitions: workers, relay, operator, prune, clock and faults."""

from __future__ import annotations

from collections.abc import Iterator

from .database import fence_held, replay, row_held, settle
from .spec import (
    ACK_ON_PROOF,
    BROKER,
    FRESH_ID,
    POPPED,
    VERDICT,
    Delivery,
    Message,
    Row,
    State,
    World,
    change,
    quiet,
    recorded,
)
from .worker import Step, child_dies, first_step, with_delivery, with_queue, work_steps, worker_dies


def steps(s: State, world: World) -> Iterator[Step]:
    """Yield all successors of `s`."""
    s = change(s, broken="") if s.broken else s
    # `queue`, `active` and `detached` are already sorted.
    for message in dict.fromkeys(s.queue) if len(s.active) < world.slots else ():
        yield _receive(s, message, world)
    for delivery in dict.fromkeys(s.active):
        who = f"delivery {_name(delivery)}"
        for label, after, helped in work_steps(s, delivery, world):
            yield f"{who}: {label}", after, helped
        for label, after, helped in _fault_steps(s, delivery, world):
            yield f"{who}: {label}", after, helped
    for left in dict.fromkeys(s.detached):
        yield "server drops a detached transaction", settle(s, left, False, world), False
        if left.may_commit:
            yield "server commits a detached transaction", settle(s, left, True, world), False
    yield from _producer(s, world)
    yield from _relay(s, world)
    yield from _clock(s)
    yield from _operator_steps(s, world)


def _name(c: Delivery) -> str:
    name = {BROKER: "from the producer", FRESH_ID: "with a fresh id"}.get(c.message.generation)
    flag = " (redelivered)" if c.message.redelivered else ""
    return (name or f"from the relay, generation {c.message.generation}") + flag


def _receive(s: State, message: Message, world: World) -> Step:
    queue = list(s.queue)
    queue.remove(message)
    whole = world.variant.fetch == "one step"
    at = first_step(message, world) if whole else POPPED
    delivery = Delivery(message, at, message.generation, owner=whole)
    s = change(s, queue=tuple(queue), active=tuple(sorted((*s.active, delivery))))
    if world.variant.ack_first:
        proof = "" if recorded(s) else ACK_ON_PROOF
        return (
            f"delivery {_name(delivery)}: received and acked",
            with_delivery(s, delivery, delivery._replace(owner=False))._replace(broken=proof),
            False,
        )
    return f"delivery {_name(delivery)}: received", s, False


def _fault_steps(s: State, c: Delivery, world: World) -> Iterator[Step]:
    """Inject faults into a delivery while the budget lasts."""
    if s.crashes:
        fewer = change(s, crashes=s.crashes - 1)
        if not (c.at == VERDICT and c.failure == "crashed"):  # recording a crash is retried until it succeeds
            yield "its child is killed", child_dies(fewer, c, world), True
        yield "its worker is killed", worker_dies(fewer, c, world), True
    if s.duplicates and c.owner:
        lost = with_delivery(s, c, c._replace(owner=False), duplicates=s.duplicates - 1)
        yield "the broker times out and redelivers", with_queue(lost, c.message._replace(redelivered=True)), True


def _relayed(s: State) -> int:
    """Count the active deliveries of the inbox row."""
    return sum(m.generation >= 0 for m in s.queue) + sum(c.acts_as >= 0 for c in s.active)


def _relay(s: State, world: World) -> Iterator[Step]:
    if s.relay is None:
        row = s.row
        free = row is not None and row.due and not row.leased and not row_held(s)
        if row is not None and free and _relayed(s) < world.relayed:
            leased = row._replace(
                leased=True,
                dispatches=min(row.dispatches + 1, 2),
                deliveries=row.deliveries + (row.dispatches == 0),
            )
            message = Message(row.generation, again=row.dispatches > 0)
            yield "relay: lease the row", change(s, row=leased, relay=message), False
        return
    yield "relay: publish", with_queue(s, s.relay, relay=None), False
    if s.crashes:
        fewer = change(s, crashes=s.crashes - 1, relay=None)
        yield "relay: killed before it publishes", fewer, True
        if s.row is not None and s.row.generation == s.relay.generation and not row_held(s):
            freed = change(fewer, row=s.row._replace(leased=False))
            yield "relay: publishing fails, lease cleared", freed, True


def _clock(s: State) -> Iterator[Step]:
    if s.row is None or row_held(s):
        return
    if not s.row.due:
        yield "time passes: the row is due", change(s, row=s.row._replace(due=True)), False
    if s.row.leased:
        freed = change(s, row=s.row._replace(leased=False))
        # Leases are long, so expiry while a delivery is in flight is charged to the fault budget.
        if s.relay is None and not _relayed(s):
            yield "the lease expires", freed, False
        elif s.duplicates:
            yield "the lease expires early", change(freed, duplicates=s.duplicates - 1), True


def _producer(s: State, world: World) -> Iterator[Step]:
    """Step a transaction that enqueues the job. The unique key lets only one run at a time."""
    mode = world.variant.enqueue
    if s.enqueuing == "":
        if s.producers:
            begun = change(s, producers=s.producers - 1, enqueuing="open")
            yield "producer: begins", with_queue(begun, Message(BROKER)) if mode == "before" else begun, False
        return
    ended = change(s, enqueuing="")
    if s.enqueuing == "late publish":
        yield "producer: publishes", with_queue(ended, Message(BROKER)), False
        if s.crashes:
            yield "producer: killed before it publishes", change(ended, crashes=s.crashes - 1), True
        return
    yield "producer: rolls back", ended, False
    if s.crashes:
        yield "producer: killed before its commit", change(ended, crashes=s.crashes - 1), True
    if mode == "after":
        yield "producer: commits, has not published", change(s, enqueuing="late publish", wanted=True), False
    elif mode == "before":
        yield "producer: commits", change(ended, wanted=True), False
    elif s.row is not None or s.fence in ("done", "dead"):
        yield "producer: commits, the job is known", change(ended, wanted=True), False
    else:
        yield "producer: commits its row", change(ended, row=Row(0), wanted=True), False


def _operator_steps(s: State, world: World) -> Iterator[Step]:
    """Step the operators and the prune task. Progress must not depend on them."""
    if world.variant.replay_takes_fence:
        if s.replays and s.letter == "pending" and not fence_held(s):
            fewer = change(s, replays=s.replays - 1)
            if s.fence == "dead":
                yield "operator: replay", replay(fewer, world), True
                yield "operator: discard", change(fewer, letter="discarded"), True
            elif s.fence == "done":
                yield "operator: replay finds the job done", change(fewer, letter="resolved"), True
    else:
        if s.replays and s.letter == "pending":
            yield (
                "operator: decides to replay",
                change(s, replays=s.replays - 1, pending_replays=s.pending_replays + 1),
                True,
            )
        if s.pending_replays:
            yield (
                "operator: replays without checking the fence",
                replay(s, world)._replace(pending_replays=s.pending_replays - 1),
                False,
            )
    settled = s.fence == "done" and s.row is None and s.letter not in ("pending", "replayed")
    if settled and (quiet(s) or not world.variant.prune_waits):
        yield "prune the fence", change(s, fence="", pruned=True), True

"""The steps and faults of a delivery inside a worker."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from harness.delivery import admission

from .database import complete, must_wait, row_held, row_is_mine, takes_fence, verdict, void
from .spec import (
    ACK_ON_PROOF,
    BROKER,
    BUSY,
    COUNT,
    FENCE,
    FRESH_ID,
    LATE_EFFECT,
    LATE_FENCE,
    PACE,
    POPPED,
    REPLY,
    SEND,
    VERDICT,
    WORKING,
    Delivery,
    Detached,
    Message,
    Row,
    State,
    World,
    change,
    recorded,
)

# A label, the resulting state, and whether the step needs a fault or other outside event.
Step = tuple[str, State, bool]


def with_queue(s: State, message: Message, **more: Any) -> State:
    """Add a message to the broker, which guarantees no order, and apply the changes in `more`."""
    return change(s, queue=tuple(sorted((*s.queue, message))), **more)


def with_delivery(s: State, old: Delivery, new: Delivery | None, **more: Any) -> State:
    """Advance or drop one delivery, and apply the changes in `more`."""
    active = list(s.active)
    active.remove(old)
    if new is not None:
        active.append(new)
        active.sort()
    return change(s, active=tuple(active), **more)


def detach(s: State, c: Delivery, what: str, may_commit: bool) -> State:
    """Leave the delivery's open transaction to the server."""
    left = Detached(what, c.acts_as, may_commit)
    return change(s, detached=tuple(sorted((*s.detached, left))))


def first_step(message: Message, world: World) -> str:
    """Return a delivery's first step. Redeliveries are counted before they run."""
    counted = (message.redelivered or message.again) and message.generation != FRESH_ID
    facts = admission.DeliveryFacts(uncounted=counted and world.variant.redelivery_counted)
    return COUNT if admission.admit(facts).step is admission.NextStep.COUNT else FENCE


def work_steps(s: State, c: Delivery, world: World) -> Iterator[Step]:
    """Yield the steps that this delivery can take by itself."""
    if c.at == COUNT:
        yield from _count(s, c, world)
    elif c.at == FENCE:
        yield from _fence(s, c, world)
    elif c.at == WORKING:
        yield from _handler(s, c, world)
    elif c.at == VERDICT:
        yield from _verdict(s, c, world)
    elif c.at == BUSY:
        yield from _busy(s, c, world)
    elif c.at == SEND:
        after = with_delivery(s, c, c._replace(at=REPLY), sent=True, row=None if s.fence == "done" else s.row)
        yield "send the callbacks, remove the row", after, False
    elif c.at == REPLY:
        proof = recorded(s) or not c.owner
        yield "ack", with_delivery(s, c, None, broken="" if proof else ACK_ON_PROOF), False
    elif c.at == POPPED:  # known bad: only this process has the message so far
        yield (
            "note it as unacknowledged",
            with_delivery(s, c, c._replace(at=first_step(c.message, world), owner=True)),
            False,
        )
    elif c.at == LATE_EFFECT:  # known bad: the fence has committed, the work has not
        for end in sorted(world.handler):
            if end == "ok":
                yield "commit the work", with_delivery(s, c, c._replace(at=REPLY), effects=s.effects + 1), False
            else:
                yield f"handler: {end}", with_delivery(s, c, c._replace(at=VERDICT, failure=end)), False
    elif c.at == LATE_FENCE:  # known bad: the work has committed, the fence has not
        yield "commit the fence", with_delivery(s, c, c._replace(at=REPLY), fence="done"), False


def drop_delivery(s: State, c: Delivery, world: World) -> State:
    """Handle a delivery of a finished job, which may still have to send the callbacks."""
    sends = s.fence == "done" and world.variant.duplicate_sends
    return with_delivery(void(s, c.acts_as, world), c, c._replace(at=SEND if sends else REPLY, failure="", era=-1))


def _count(s: State, c: Delivery, world: World) -> Iterator[Step]:
    """Count the delivery in its own transaction. A direct delivery also moves its job into the inbox."""
    broker = c.acts_as == BROKER
    if (broker and must_wait(s, BROKER)) or (s.row is not None and row_held(s)):
        yield "count: the lock is busy, give up waiting", with_delivery(s, c, c._replace(at=BUSY)), False
        return
    row = s.row
    if broker and s.fence == "" and row is None:
        row = Row(0, deliveries=2, leased=True)
    elif row is not None and (
        row.generation == 0 and s.fence in ("", "waiting") if broker else row_is_mine(s, c.acts_as, world)
    ):
        row = row._replace(deliveries=min(row.deliveries + 1, world.max_deliveries + 1), leased=True)
    else:
        yield "count: not ours (void)", drop_delivery(s, c, world), False
        return
    over = row.deliveries > world.max_deliveries
    after = c._replace(acts_as=max(c.acts_as, 0), at=VERDICT if over else FENCE, failure="limit" if over else "")
    fence = "waiting" if broker else s.fence
    yield f"count delivery {row.deliveries}", with_delivery(s, c, after, row=row, fence=fence), False


def _fence(s: State, c: Delivery, world: World) -> Iterator[Step]:
    """Validate the arguments, then take the fence."""
    mode = world.variant.fence
    if "invalid" in world.handler:
        yield "arguments are invalid", with_delivery(s, c, c._replace(at=VERDICT, failure="invalid")), False
        return
    started = c._replace(at=WORKING, era=s.era)
    if c.acts_as == FRESH_ID:
        yield "begin under a fresh id", with_delivery(s, c, started), False
    elif must_wait(s, c.acts_as):
        yield "fence: busy, give up waiting", with_delivery(s, c, c._replace(at=BUSY)), False
    elif not takes_fence(s, c.acts_as, world):
        yield "fence: not ours (void)", drop_delivery(s, c, world), False
    elif mode == "before":
        yield "commit the fence", with_delivery(s, c, c._replace(at=LATE_EFFECT), fence="done", row=None), False
    elif mode == "after":
        yield "check: no fence, begin", with_delivery(s, c, started._replace(acts_as=FRESH_ID)), False
    else:
        early = s.row is not None and not s.row.due
        yield "take the fence, begin", with_delivery(s, c, started, broken=PACE if early else ""), False


def _handler(s: State, c: Delivery, world: World) -> Iterator[Step]:
    """Finish the handler, and commit if it succeeds."""
    for end in sorted(world.handler):
        if end == "ok":
            done = c._replace(at=LATE_FENCE if world.variant.fence == "after" else SEND, era=-1)
            yield "handler: ok, commit", with_delivery(complete(s, c.acts_as, world), c, done), False
            if s.losses:
                again = FENCE if world.variant.lost_answer == "ask the fence" else REPLY
                lost = with_delivery(detach(s, c, "work", True), c, c._replace(at=again, era=-1))
                yield "handler: ok, COMMIT sent, response lost", lost._replace(losses=s.losses - 1), True
        elif end == "kill child":
            yield "handler: kills its child", child_dies(s, c, world), False
        elif end == "kill worker":
            yield "handler: kills its worker", worker_dies(s, c, world), False
        else:
            failed = with_delivery(s, c, c._replace(at=VERDICT, failure=end))
            # NotReady consumes no attempt, so it needs its own bound.
            if end != "not ready" or s.era < world.not_ready + world.replays:
                yield f"handler: {end}, rollback", failed, False


def _verdict(s: State, c: Delivery, world: World) -> Iterator[Step]:
    """Record the outcome of a failed run."""
    replied = c._replace(at=REPLY, failure="", era=-1)
    if world.variant.retry == "publish" and c.failure == "transient":
        new = Message(FRESH_ID if world.variant.retry_id == "fresh" else BROKER)
        yield "publish the retry", with_delivery(with_queue(s, new), c, replied), False
        yield "publishing the retry fails", with_delivery(s, c, replied), False
        return
    if c.acts_as == FRESH_ID:
        yield "verdict under a fresh id", with_delivery(s, c, replied), False
        return
    if world.variant.verdict_takes_fence and must_wait(s, c.acts_as):
        return  # the parent keeps the message and tries again
    if row_held(s) and not world.variant.verdict_takes_fence:
        return
    if world.variant.verdict_takes_fence and not takes_fence(s, c.acts_as, world):
        yield f"verdict ({c.failure}): not ours (void)", drop_delivery(s, c, world), False
        return
    yield f"verdict ({c.failure})", with_delivery(verdict(s, c, world), c, replied), False
    if s.losses and takes_fence(s, c.acts_as, world):
        lost = detach(s, c, c.failure, True)
        yield f"verdict ({c.failure}), answer lost", lost._replace(losses=s.losses - 1), True


def _busy(s: State, c: Delivery, world: World) -> Iterator[Step]:
    """Move the job to the inbox after a fence timeout, without using an attempt."""
    replied = c._replace(at=REPLY)
    if s.row is None:
        if not row_held(s):
            yield "busy: leave an inbox row", with_delivery(s, c, replied, row=Row(0)), False
        return
    row = s.row
    if world.variant.busy_forgives and c.acts_as >= 0 and row.generation == c.acts_as and not row_held(s):
        row = row._replace(deliveries=max(row.deliveries - 1, 0), leased=False)
    yield "busy: the inbox row is there", with_delivery(s, c, replied, row=row), False


def child_dies(s: State, c: Delivery, world: World) -> State:
    """Kill the pool process. Its transaction is left to the server, and the parent has the crash recorded.

    The parent has only the message, and does not know whether the child moved the job to the inbox.
    """
    if c.at == WORKING:
        s = detach(s, c, "work", "ok" in world.handler)
    return with_delivery(s, c, c._replace(at=VERDICT, failure="crashed", acts_as=c.message.generation))


def worker_dies(s: State, c: Delivery, world: World) -> State:
    """Kill the whole worker. The broker redelivers the message with its redelivered flag set."""
    if c.at == WORKING:
        s = detach(s, c, "work", "ok" in world.handler)
    s = with_delivery(s, c, None)
    return with_queue(s, c.message._replace(redelivered=True)) if c.owner else s

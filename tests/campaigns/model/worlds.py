"""The bounds of each search. Every known-bad variant uses the smallest bounds that expose it."""

from __future__ import annotations

from .spec import (
    ACK_ON_PROOF,
    CALLBACKS_SENT,
    CAUSE,
    NO_GHOST,
    NO_LOSS,
    ONE_DECISION,
    ONE_EFFECT,
    PACE,
    TERMINATES,
    Variant,
    World,
)

GOOD = frozenset({"ok"})
TRANSIENT = frozenset({"transient"})
PERMANENT = frozenset({"permanent"})
INVALID = frozenset({"invalid"})
KILLS_CHILD = frozenset({"kill child"})
KILLS_WORKER = frozenset({"kill worker"})
FLAKY = frozenset({"ok", "transient", "permanent"})  # each run may succeed or fail

# Covers each handler type, each pair of faults, and both sending and enqueueing. Each search takes seconds.
DESIGN = (
    World("good handler, crash + duplicate + lost response", GOOD, replays=0, copies=1),
    World("good handler, crash + duplicate", GOOD, losses=0, replays=0),
    World("flaky handler, crash + lost response", FLAKY, duplicates=0, replays=0),
    World("flaky handler, crash + replay", FLAKY, duplicates=0, losses=0),
    World("flaky handler, duplicate + replay", FLAKY, crashes=0, losses=0),
    World("flaky handler, lost response + two replays", FLAKY, crashes=0, duplicates=0, replays=2),
    World("flaky handler, enqueued and sent", FLAKY, duplicates=0, losses=0, copies=1, enqueued=True),
    World("flaky handler, two producers, crash + replay", FLAKY, duplicates=0, losses=0, copies=0, producers=2),
    World(
        "good handler, producer and direct delivery, crash",
        GOOD,
        duplicates=0,
        losses=0,
        replays=0,
        copies=1,
        producers=1,
    ),
    World("transient handler, crash + lost response + replay", TRANSIENT, duplicates=0, max_deliveries=3),
    World("permanent handler, crash + duplicate", PERMANENT, losses=0, replays=0),
    World("invalid arguments, crash + duplicate + replay", INVALID, losses=0),
    World("handler kills its child, crash + replay", KILLS_CHILD, duplicates=0, losses=0),
    World("handler kills its worker, replay", KILLS_WORKER, crashes=0, duplicates=0, losses=0),
)

# These take minutes: `python -m tests.campaigns.model --deep`.
DEEP = (
    World("deep: good handler, everything", GOOD),
    World("deep: three slots, flaky handler, crash", FLAKY, slots=3, duplicates=0, losses=0, replays=0),
    World("deep: flaky handler, two crashes", FLAKY, crashes=2, duplicates=0, losses=0, replays=0),
    World("deep: flaky handler, crash + duplicate", FLAKY, losses=0, replays=0),
    World("deep: flaky handler, crash + lost response + replay", FLAKY, duplicates=0),
    World("deep: transient handler, crash + duplicate + replay", TRANSIENT, losses=0),
    World("deep: handler kills its child, crash + duplicate + replay", KILLS_CHILD, losses=0),
)


def _bad(
    name: str,
    variant: Variant,
    handler: frozenset[str] = GOOD,
    *,
    copies: int = 2,
    crashes: int = 0,
    duplicates: int = 0,
    losses: int = 0,
    replays: int = 0,
    producers: int = 0,
) -> World:
    return World(
        name,
        handler,
        copies=copies,
        crashes=crashes,
        duplicates=duplicates,
        losses=losses,
        replays=replays,
        producers=producers,
        variant=variant,
    )


# The known-bad variants, and the invariant that each violates.
BAD: tuple[tuple[World, str], ...] = (
    (_bad("ack before commit: the proof", Variant(ack_first=True)), ACK_ON_PROOF),
    (_bad("ack before commit: the loss", Variant(ack_first=True), copies=1, crashes=1), NO_LOSS),
    (_bad("fetch is not atomic", Variant(fetch="two steps"), copies=1, crashes=1), NO_LOSS),
    (_bad("failure recorded without the fence", Variant(verdict_takes_fence=False), FLAKY), ONE_DECISION),
    (_bad("fence committed before the work", Variant(fence="before"), copies=1, crashes=1), NO_LOSS),
    (_bad("fence committed after the work: race", Variant(fence="after")), ONE_EFFECT),
    (_bad("fence committed after the work: crash", Variant(fence="after"), copies=1, crashes=1), ONE_EFFECT),
    (_bad("retry published, publishing fails", Variant(retry="publish"), FLAKY, copies=1), NO_LOSS),
    (
        _bad(
            "retry published under a fresh id, crash before the ack",
            Variant(retry="publish", retry_id="fresh"),
            FLAKY,
            copies=1,
            crashes=1,
        ),
        ONE_EFFECT,
    ),
    (_bad("prune inside the window", Variant(prune_waits=False)), ONE_EFFECT),
    (
        _bad("relayed delivery without generation check", Variant(generation_checked=False), FLAKY),
        PACE,
    ),
    (
        _bad("replay without the fence", Variant(replay_takes_fence=False), FLAKY, copies=1, replays=2),
        ONE_EFFECT,
    ),
    (_bad("redeliveries not counted", Variant(redelivery_counted=False), KILLS_WORKER, copies=1), TERMINATES),
    (_bad("lost response taken for a commit", Variant(lost_answer="success"), copies=1, losses=1), NO_LOSS),
    (_bad("late row of a dead job is not removed", Variant(late_row_removed=False), PERMANENT), TERMINATES),
    (
        _bad("replay leaves a late row as it is", Variant(replay_overwrites_row=False), FLAKY, replays=1),
        ONE_DECISION,
    ),
    (_bad("duplicate merely skipped", Variant(duplicate_sends=False), copies=1, crashes=1), CALLBACKS_SENT),
    (
        _bad("row removed with the work", Variant(row_outlives_work=False), copies=1, crashes=1, duplicates=1),
        CALLBACKS_SENT,
    ),
    (_bad("sent after the commit", Variant(enqueue="after"), copies=0, producers=1, crashes=1), NO_LOSS),
    (_bad("sent before the commit", Variant(enqueue="before"), copies=0, producers=1), NO_GHOST),
    (_bad("waiting for the fence counts as a crash", Variant(busy_forgives=False), TRANSIENT), CAUSE),
)

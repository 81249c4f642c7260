"""The scenario that reaches each fail point, and the faults that cannot occur there."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import NamedTuple

from harness.testing.failpoints import IN_PARENT, POINTS, Fault
from tests.campaigns.crash_sweep import commands, jobs
from tests.campaigns.crash_sweep.lane import Lane

#: The faults to sweep. `raise_error` is an ordinary handler failure rather than a crash.
FAULTS = (Fault.kill_process, Fault.kill_worker, Fault.lose_database, Fault.lose_broker)

#: Sends a job or runs a command, and returns each job's expected outcome.
Drive = Callable[[Lane, str], dict[str, str]]


class Pair(NamedTuple):
    point: str
    fault: Fault
    #: One of MODES, NON_ATOMIC, TWO_DATABASES, or empty for a job that is dispatched alone.
    mode: str = ""

    def __str__(self) -> str:
        return f"{self.point}:{self.fault}:{self.mode}".rstrip(":")


@dataclass(frozen=True)
class Scenario:
    """How to reach a fail point. `setup` lists the faults that must occur first, in order."""

    drive: Drive
    setup: tuple[Pair, ...] = ()


AGAIN = (Pair("after_fence", Fault.kill_worker),)
CLAIMED = (Pair("claim_committed", Fault.kill_process),)
REFUSED = (Pair("relay_leased", Fault.raise_error),)

#: The scenario for each fail point. For commands it depends on the fault: see `get_scenario`.
SCENARIOS: dict[str, Scenario] = {
    **dict.fromkeys(("before_pool", "after_pool"), Scenario(jobs.good)),
    **dict.fromkeys(("before_count", "after_count"), Scenario(jobs.good, AGAIN)),
    **dict.fromkeys(("wait_written", "wait_committed"), Scenario(jobs.with_eta)),
    **dict.fromkeys(("before_fence", "after_fence", "before_handler", "after_handler"), Scenario(jobs.good)),
    **dict.fromkeys(("before_commit", "after_commit", "before_ack", "after_ack"), Scenario(jobs.good)),
    **dict.fromkeys(("before_claim", "claim_written", "claim_committed"), Scenario(jobs.outside)),
    **dict.fromkeys(("before_done", "done_written", "done_committed"), Scenario(jobs.outside)),
    **dict.fromkeys(("checkpoint_written", "checkpoint_committed", "late_result_written"), Scenario(jobs.in_parts)),
    **dict.fromkeys(("lock_wait_written", "lock_wait_committed"), Scenario(jobs.behind_a_lock)),
    "before_give_up": Scenario(jobs.outside, CLAIMED),
    **dict.fromkeys(("rerun_written", "rerun_committed"), Scenario(jobs.own_commits, CLAIMED)),
    **dict.fromkeys(("turn_taken", "before_pass_on", "after_pass_on"), Scenario(jobs.keyed)),
    **dict.fromkeys(("before_turn_back", "after_turn_back"), Scenario(jobs.blocked_by_key)),
    **dict.fromkeys(("before_take", "take_written", "take_committed", "take_acknowledged"), Scenario(jobs.received)),
    **dict.fromkeys(("before_take_dead_letter", "after_take_dead_letter"), Scenario(jobs.received_garbage)),
    **dict.fromkeys(("before_stand_aside", "after_stand_aside"), Scenario(jobs.blocked_by_duplicate)),
    **dict.fromkeys(("before_verdict", "verdict_before_commit", "verdict_after_commit"), Scenario(jobs.retried)),
    **dict.fromkeys(("before_record", "after_record"), Scenario(jobs.crashing)),
    **dict.fromkeys(("before_alert", "after_alert"), Scenario(jobs.dead)),
    **dict.fromkeys(("before_send", "after_send", "before_store", "after_store"), Scenario(jobs.first_of_a_chain)),
    **dict.fromkeys(("before_row_removed", "after_row_removed"), Scenario(jobs.retried_first_of_a_chain)),
    **dict.fromkeys(("relay_lease_written", "relay_leased", "relay_published"), Scenario(jobs.retried)),
    **dict.fromkeys(("relay_before_release", "relay_after_release"), Scenario(jobs.retried, REFUSED)),
}
#: Overrides for single pairs. A restarted worker has no connection to break, and an ordering key must also advance
#: after a job with external effects.
OVERRIDES = {
    Pair("turn_taken", Fault.lose_database): Scenario(jobs.keyed_external),
    Pair("before_pass_on", Fault.kill_worker): Scenario(jobs.keyed_external),
    Pair("before_count", Fault.lose_database): Scenario(jobs.good, (Pair("before_commit", Fault.lose_broker),)),
}
#: For the fail points of commands: the standalone command and, if there is one, its equivalent in a worker.
COMMANDS: dict[str, tuple[Drive, Drive | None]] = {
    **dict.fromkeys(
        ("replay_held", "replay_written", "replay_committed"), (commands.replay_command, commands.replay_task)
    ),
    **dict.fromkeys(("discard_written", "discard_committed"), (commands.discard_command, None)),
    **dict.fromkeys(
        ("prune_fences_written", "prune_dead_letters_written", "prune_committed"),
        (commands.prune_command, commands.prune_task),
    ),
    **dict.fromkeys(("before_enqueue", "after_enqueue"), (commands.producer, commands.enqueueing_job)),
}

#: The pairs that cannot occur, with the reason.
IMPOSSIBLE: dict[Pair, str] = {
    **{Pair(point, Fault.lose_database): "the worker's parent has no connection to PostgreSQL" for point in IN_PARENT},
    **{
        Pair(point, fault): "discard is a command, which has neither a worker nor a broker"
        for point, (_, in_worker) in COMMANDS.items()
        if in_worker is None
        for fault in (Fault.kill_worker, Fault.lose_broker)
    },
}
PAIRS = tuple(Pair(*both) for both in product(POINTS, FAULTS) if Pair(*both) not in IMPOSSIBLE)

MODES = ("bundle", "together", "batch")
#: The points that are swept again in each mode, and the behaviour that brings a job there.
IN_BUNDLES = {
    **{point: "good" for point, scenario in SCENARIOS.items() if scenario == Scenario(jobs.good)},
    **dict.fromkeys(("before_verdict", "verdict_before_commit", "verdict_after_commit"), "retried"),
    **dict.fromkeys(("before_alert", "after_alert"), "dead"),
}
BUNDLED_PAIRS = tuple(pair._replace(mode=mode) for mode in MODES for pair in PAIRS if pair.point in IN_BUNDLES)

NON_ATOMIC = "non_atomic"
#: The points that are swept again with a job that has `atomic=False`.
WITH_OWN_COMMITS = {
    **dict.fromkeys(("before_pool", "after_pool", "before_ack", "after_ack"), Scenario(jobs.own_commits)),
    **dict.fromkeys(("before_claim", "claim_written", "claim_committed"), Scenario(jobs.own_commits)),
    **dict.fromkeys(("before_handler", "after_handler"), Scenario(jobs.own_commits)),
    **dict.fromkeys(("checkpoint_written", "checkpoint_committed"), Scenario(jobs.own_commits)),
    **dict.fromkeys(("before_done", "done_written", "done_committed"), Scenario(jobs.own_commits)),
    **dict.fromkeys(("before_record", "after_record", "before_give_up"), Scenario(jobs.own_commits, CLAIMED)),
    **dict.fromkeys(
        ("before_verdict", "verdict_before_commit", "verdict_after_commit"), Scenario(partial(jobs.own_commits, good=2))
    ),
    **dict.fromkeys(("lock_wait_written", "lock_wait_committed"), Scenario(jobs.own_commits_behind_a_lock)),
}
NON_ATOMIC_PAIRS = tuple(pair._replace(mode=NON_ATOMIC) for pair in PAIRS if pair.point in WITH_OWN_COMMITS)

TWO_DATABASES = "two_databases"
#: The points that are swept again with an atomic job that writes to a second database, as those of NON_ATOMIC do too.
WITH_TWO_DATABASES = {
    point: Scenario(partial(jobs.two_databases, good=1 if behaviour == "good" else 2))
    for point, behaviour in IN_BUNDLES.items()
    if behaviour != "dead"
}
TWO_DATABASE_PAIRS = tuple(pair._replace(mode=TWO_DATABASES) for pair in PAIRS if pair.point in WITH_TWO_DATABASES)


def expected_frame(pair: Pair) -> str:
    """Return the module or function that is on the stack at the fault if the job really was bundled."""
    if pair.point in IN_PARENT:
        return "Bundle.submit" if pair.point.endswith("_pool") else "Bundle._acknowledge"
    shared = pair.mode != "bundle" and IN_BUNDLES[pair.point] == "good"
    return "harness.features.bundles.attempt" if shared else "harness.features.bundles.child"


def get_scenario(pair: Pair) -> Scenario:
    """Return how a job reaches the point of `pair`."""
    if pair.mode == NON_ATOMIC:
        return WITH_OWN_COMMITS[pair.point]
    if pair.mode == TWO_DATABASES:
        return WITH_TWO_DATABASES[pair.point]
    if pair.mode:
        return Scenario(partial(jobs.bundled, pair.mode, IN_BUNDLES[pair.point]))
    if pair.point not in COMMANDS:
        return OVERRIDES.get(pair, SCENARIOS[pair.point])
    alone, in_worker = COMMANDS[pair.point]
    if pair.fault in (Fault.kill_process, Fault.lose_database):
        return Scenario(alone)
    assert in_worker is not None
    return Scenario(in_worker)

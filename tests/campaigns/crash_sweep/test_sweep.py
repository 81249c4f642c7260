"""A sample of the crash-sweep campaign on each broker, and tests that its plan and checks are complete."""

import os
import subprocess
from pathlib import Path

import pytest

from harness.testing.failpoints import POINTS, Fault
from tests.campaigns.crash_sweep.checks import InvariantMonitor
from tests.campaigns.crash_sweep.plan import COMMANDS, FAULTS, IMPOSSIBLE, PAIRS, SCENARIOS, Pair
from tests.campaigns.crash_sweep.run import Run, Sweep, _attribute_violations, sweep
from tests.rigs.forked import celery
from tests.rigs.servers import Servers
from tests.rigs.workers import ROOT

#: Covers each process type and fault, except the cases in tests/worker/guarantees/test_kills.py and the canvas tests.
SAMPLE = (
    Pair("before_pool", Fault.kill_process),
    Pair("after_record", Fault.kill_worker),
    Pair("before_ack", Fault.lose_broker),
    Pair("before_commit", Fault.lose_broker),
    Pair("after_stand_aside", Fault.lose_database),
    Pair("wait_committed", Fault.kill_process),
    Pair("claim_committed", Fault.kill_worker),
    Pair("before_give_up", Fault.lose_database),
    Pair("checkpoint_committed", Fault.lose_database),
    Pair("turn_taken", Fault.lose_database),
    Pair("after_turn_back", Fault.kill_process),
    Pair("before_pass_on", Fault.kill_process),
    Pair("take_written", Fault.lose_database),
    Pair("take_committed", Fault.kill_process),
    Pair("before_take_dead_letter", Fault.lose_broker),
    Pair("before_send", Fault.kill_process),
    Pair("after_send", Fault.lose_broker),
    Pair("before_row_removed", Fault.lose_database),
    Pair("relay_lease_written", Fault.kill_process),
    Pair("relay_before_release", Fault.lose_database),
    Pair("replay_written", Fault.lose_broker),
    Pair("after_commit", Fault.kill_process, "bundle"),
    Pair("before_ack", Fault.lose_broker, "bundle"),
    Pair("after_handler", Fault.kill_process, "together"),
    Pair("before_commit", Fault.lose_database, "together"),
    Pair("after_commit", Fault.kill_process, "batch"),
    Pair("after_handler", Fault.kill_worker, "non_atomic"),
    Pair("done_written", Fault.lose_database, "non_atomic"),
    Pair("before_commit", Fault.kill_process, "two_databases"),
    Pair("rerun_written", Fault.kill_process),
)


@pytest.mark.parametrize(
    "kind", [pytest.param(name, marks=getattr(pytest.mark, name)) for name in ("rabbitmq", "redis")]
)
def test_sample_of_sweep_passes(servers: Servers, kind: str, tmp_path: Path) -> None:
    # tests/worker/guarantees/test_outages.py covers database loss on RabbitMQ.
    few = [pair for pair in SAMPLE if kind == "redis" or pair.fault is not Fault.lose_database]
    made = sweep(servers, [(kind, pair) for pair in few], lanes=3, folder=tmp_path)
    assert made.unfinished == []
    assert {str(run.pair): run.problem for run in made.runs if run.problem} == {}
    assert {run.pair for run in made.runs} == set(few)
    assert made.polls > 100


def test_sample_of_sweep_passes_without_a_broker(servers: Servers, tmp_path: Path) -> None:
    few = [
        Pair("relay_leased", Fault.kill_process),
        Pair("before_ack", Fault.kill_worker),
        Pair("before_commit", Fault.lose_database),
    ]
    made = sweep(servers, [("postgresql", pair) for pair in few], lanes=3, folder=tmp_path)
    assert (made.unfinished, [run.problem for run in made.runs]) == ([], [""] * len(few))


def test_every_fail_point_and_fault_is_covered_or_marked_impossible() -> None:
    assert SCENARIOS.keys() | COMMANDS.keys() == POINTS.keys()
    assert not SCENARIOS.keys() & COMMANDS.keys()
    assert {*PAIRS, *IMPOSSIBLE} == {Pair(point, fault) for point in POINTS for fault in FAULTS}
    assert len(PAIRS) + len(IMPOSSIBLE) == len(POINTS) * len(FAULTS)
    assert set(Fault) - set(FAULTS) == {Fault.raise_error}


FENCE = "INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('j', 's/t', '{}')"
EFFECT = "INSERT INTO ledger (job_id) VALUES ('j')"


@pytest.mark.parametrize(
    ("rows", "broken"),
    [
        ([EFFECT], True),
        ([FENCE.format("done")], True),
        ([FENCE.format("waiting")], True),
        ([FENCE.format("dead")], True),
        ([FENCE.format("done"), EFFECT, EFFECT], True),
        ([FENCE.format("done"), EFFECT], False),
    ],
)
def test_monitor_detects_violations(database: str, rows: list[str], broken: bool) -> None:
    watch = InvariantMonitor(database)
    for row in rows:
        watch.state.sql(row)
    watch.poll()
    assert bool(watch.broken) is broken
    run = Run("redis", PAIRS[0], jobs=("j",))
    made = Sweep(runs=[run])
    _attribute_violations(made, watch.broken)
    assert (made.violated, "seen meanwhile" in run.problem) == (int(broken), broken)
    watch.state.sql("INSERT INTO pruned VALUES ('j')")
    watch.broken.clear()
    watch.poll()
    assert watch.broken == {}
    watch.close()


def test_effect_of_unknown_job_is_a_violation(database: str) -> None:
    watch = InvariantMonitor(database)
    watch.state.sql(EFFECT)
    watch.poll()
    made = Sweep()
    _attribute_violations(made, watch.broken)
    assert made.violated == 1
    watch.close()


@pytest.mark.process
def test_command_lists_pairs_and_rejects_unknown_ones() -> None:
    def command(*words: str) -> "subprocess.CompletedProcess[str]":
        return celery(["tests/campaigns/crash_sweep/__main__.py", *words], os.environ, ROOT)

    listed = command("--list", "--only", "before_ack")
    modes, faults = (
        ("", ":bundle", ":together", ":batch", ":non_atomic", ":two_databases"),
        ("kill_process", "kill_worker", "lose_broker"),
    )
    assert listed.stdout.split() == [f"before_ack:{fault}{mode}" for mode in modes for fault in faults]
    wrong = command("--only", "nowhere")
    assert (wrong.returncode, "no such point or pair: nowhere" in wrong.stderr) == (1, True)

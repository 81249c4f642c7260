"""No entry point lets a replay overtake an earlier dead letter of its ordering key, unless that is confirmed."""

from contextlib import closing

import pytest

from harness import Refused
from harness.failures.failure import Reason
from harness.maintenance import batches
from tests.ops.cli.conftest import Shell


@pytest.fixture
def shell(place):
    with closing(Shell(place.url)) as shell:
        yield shell


def bury(place, *sequences, key="account-7", **more):
    return [place.dead(f"{key}:{each}", ordering_key=key, sequence=each, **more) for each in sequences]


def list_replayed(place):
    """Return the positions of the replayed dead letters, in the order in which they were replayed."""
    query = """
        SELECT d.sequence FROM core.audit_log a JOIN core.dead_letters d ON d.id = a.letter_id
        WHERE a.action = 'replayed' ORDER BY a.id"""
    return [sequence for (sequence,) in place.run(query)]


def test_conflicts_finished_jobs_and_other_keys_hold_up_no_replay(place, shell):
    bury(place, 1, reason=Reason.conflict)
    bury(place, 2)
    place.done("account-7:2")
    bury(place, 3, key="account-8")
    discarded, last = bury(place, 4, 5)
    letters = shell.harness.dead_letters()
    letters.discard(discarded, reason="obsolete")
    assert letters.replay(last) == "replayed"


def test_refusal_does_not_name_another_tenants_dead_letter(place, shell):
    bury(place, 1, tenant="a")
    [later] = bury(place, 2, tenant="b")
    with pytest.raises(Refused, match="overtake another tenant's dead letter,"):
        shell.harness.dead_letters(tenant="b").replay(later)


def test_python_and_the_task_take_a_confirmation(place, shell):
    _, second, third = bury(place, 1, 2, 3)
    replay = shell.harness.app.tasks["harness.replay"]
    assert "would overtake" in replay([third])["errors"][str(third)]
    assert replay([third], out_of_order=True)["replayed"] == 1
    assert shell.harness.dead_letters().replay(second, out_of_order=True) == "replayed"


@pytest.mark.parametrize("words", [(), ("--rate", "10000")])
def test_command_replays_up_to_a_gap_in_the_selection(place, shell, words):
    fourth, second, first, _, fifth = bury(place, 4, 2, 1, 3, 5)
    shell("dead-letters", "replay", fifth, fourth, second, first, *words, code=4)
    assert sorted(list_replayed(place)) == [1, 2]
    shell("dead-letters", "replay", fifth, fourth, "--out-of-order", *words)
    assert sorted(list_replayed(place)) == [1, 2, 4, 5]


@pytest.mark.parametrize("words", [(), ("--rate", "10000", "--current-limits")])
def test_selection_is_replayed_in_the_order_of_its_key(place, shell, words):
    bury(place, 3, 1, 4, 2)
    shell("dead-letters", "replay", "--task", "pay", "--yes", *words)
    assert list_replayed(place) == [1, 2, 3, 4]


def test_dry_run_predicts_which_replays_are_refused(place, shell):
    first, second, _, fourth = bury(place, 1, 2, 3, 4)
    shell("dead-letters", "replay", second, first, "--dry-run")
    assert "would overtake" in shell("dead-letters", "replay", first, fourth, "--dry-run", code=4).output
    assert list_replayed(place) == []


def test_full_batch_does_not_overtake(place, shell):
    _, *later = bury(place, *range(batches.BATCH_SIZE + 1))
    shell("dead-letters", "replay", *later, code=1)
    assert list_replayed(place) == []


def test_sweep_waits_for_an_earlier_dead_letter_of_another_job(place, shell):
    bury(place, 3, 2)
    [first] = bury(place, 1, task="open_account")
    shell.open_gate = True
    sweep = shell.harness.app.tasks["harness.replay"]
    assert sweep()["replayed"] == 0
    shell.harness.dead_letters().replay(first)
    assert sweep()["replayed"] == 2
    assert list_replayed(place) == [1, 2, 3]

"""A job that may have taken effect is replayed only with the operator's statement, and unknown arguments are masked."""

from contextlib import closing

import pytest

from harness.arguments.redaction import MASK
from harness.core.errors import NotConfirmed
from harness.failures.failure import Reason
from harness.store.fence import FenceState
from tests.ops.cli.conftest import Shell

EVIDENCE = "Nothing under this key at the bank"


@pytest.fixture
def shell(place):
    with closing(Shell(place.url)) as shell:
        yield shell


@pytest.fixture(params=[Reason.outcome_unknown, Reason.too_old])
def letter(place, request):
    return place.dead("transfer", reason=request.param)


@pytest.mark.parametrize("words", [(), ("--note", "try again"), ("--no-effect",), ("--rate", "5"), ("--dry-run",)])
def test_command_needs_the_statement_and_its_evidence(place, shell, letter, words):
    done = shell("dead-letters", "replay", str(letter), *words, code=1)
    assert ("your evidence" in done.output, place.state("transfer")) == (True, FenceState.DEAD)


@pytest.mark.parametrize("words", [(), ("--rate", "100")])
def test_command_replays_with_them(place, shell, letter, words):
    shell("dead-letters", "replay", str(letter), "--no-effect", "--note", EVIDENCE, *words)
    assert place.state("transfer") == FenceState.WAITING
    assert EVIDENCE in [reason for action, _, reason in place.audit(letter) if action == "replayed"]


def test_task_says_why_it_refused_an_id(place, shell, letter):
    replay = shell.harness.app.tasks["harness.replay"]
    result = replay([letter, place.dead("other")], reason="try again")
    assert (result["replayed"], result["refused"], [*result["errors"]]) == (1, 1, [str(letter)])
    assert "may have taken effect" in result["errors"][str(letter)]
    assert replay([letter], reason=EVIDENCE, no_effect=True)["replayed"] == 1


def test_python_needs_the_statement(shell, letter):
    letters = shell.harness.dead_letters(actor="ann")
    with pytest.raises(NotConfirmed):
        letters.replay(letter, reason="try again")
    assert letters.replay(letter, reason=EVIDENCE, no_effect=True) == "replayed"


def test_full_batch_needs_the_statement_too(place, shell):
    letters = [place.dead(f"transfer {number}", reason=Reason.outcome_unknown) for number in range(100)]
    shell("dead-letters", "replay", *map(str, letters), code=1)
    assert place.run("SELECT FROM core.inbox") == []


def test_python_masks_the_arguments_of_a_task_that_it_does_not_know(place, shell):
    letter = place.dead("sign-in", task="unknown")
    found = shell.harness.dead_letters(actor="ann").get(letter)
    assert (found.payload["kwargs"], found.masked_arguments) == ({"account": MASK}, ("/kwargs/account",))

"""The advice in `dead-letters show` and `explain`."""

from __future__ import annotations

import pytest

from harness.failures.failure import Reason
from harness.failures.reasons import ADVICE
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place


def get_advice(shell: Shell, letter_id: int) -> str:
    """Return the "what to do" section of `show`, or an empty string."""
    return shell("dead-letters", "show", letter_id).stdout.partition("\nwhat to do\n")[2]


@pytest.mark.parametrize("reason", list(Reason))
def test_every_reason_has_advice_and_complete_commands(place: Place, shell: Shell, reason: Reason) -> None:
    letter_id = place.dead("order-1", reason=reason)
    advice = get_advice(shell, letter_id)
    assert ADVICE[reason].do in advice
    confirmation = " --rerun-finished" if reason is Reason.swallowed else ""
    if reason in (Reason.outcome_unknown, Reason.too_old):
        confirmation = ' --no-effect --note "EVIDENCE"'
    assert f"celery -A yourapp harness dead-letters replay {letter_id}{confirmation}\n" in advice
    assert f"celery -A yourapp harness dead-letters discard {letter_id} --note" in advice
    explained = " ".join(shell("explain", reason).stdout.split())
    assert ADVICE[reason].do in explained
    assert f"celery -A yourapp harness dead-letters causes --reason {reason}" in explained
    assert f"{reason} " in shell("explain").stdout


def test_advice_follows_dead_letter_state(place: Place, shell: Shell) -> None:
    letter_id = place.dead("order-1")
    shell("dead-letters", "replay", letter_id)
    assert "It is being replayed.\n      celery -A yourapp harness job order-1" in get_advice(shell, letter_id)
    place.run("DELETE FROM core.inbox")
    place.done("order-1")
    assert "It has already succeeded. A replay only closes the dead letter" in get_advice(shell, letter_id)
    shell("dead-letters", "replay", letter_id)
    other = place.dead("order-2", ordering_key="7")
    assert "ordering key   7\n" in shell("dead-letters", "show", other).stdout
    shell("dead-letters", "discard", other, "--note", "no need")
    assert get_advice(shell, other) == ""

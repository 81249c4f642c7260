"""Run the state machine on a database."""

from __future__ import annotations

from collections import Counter

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.errors import Flaky
from hypothesis.stateful import run_state_machine_as_test

from tests.campaigns.state_machine.rules import Machine
from tests.campaigns.state_machine.system import connected


def run(url: str, examples: int, steps: int, *, shrink: bool = True, of_seed: int | None = None) -> type[Machine]:
    """Run `examples` examples of up to `steps` steps. Without a seed, they are the same every time.

    Raises AssertionError if the harness and the model differ. With `shrink`, the counterexample is minimized.
    """

    class Counted(Machine):
        steps, seen, found = 0, Counter(), []

    chosen = settings(
        max_examples=examples,
        stateful_step_count=steps,
        deadline=None,
        derandomize=of_seed is None,
        database=None,
        phases=[Phase.generate, Phase.shrink] if shrink else [Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    # Hypothesis reads a seed from the test, which here is the machine's class.
    machine = Counted if of_seed is None else seed(of_seed)(Counted)
    with connected(url) as Counted.at:
        try:
            run_state_machine_as_test(machine, settings=chosen)
        except Flaky:
            # Report a violation even if rerunning the same steps does not reproduce it.
            assert not Counted.found, Counted.found[0]
            raise
    return Counted

"""The `explain` command."""

import textwrap

import click

from harness.failures.failure import Reason
from harness.failures.reasons import ADVICE
from harness.ops.cli.options import choice
from harness.ops.cli.output import echo
lazy from harness.ops.cli.letters.show import command


@click.command(epilog="Exit codes: 0 success; 2 usage error.")
@click.argument("reason", type=choice(list(Reason)), required=False, metavar="[REASON]")
def explain(reason: str | None) -> None:
    """Explain a dead letter reason, or list them all."""
    if reason is None:
        max_length = max(map(len, Reason))
        for known, advice in ADVICE.items():
            echo(f"{known:<{max_length}}  {advice.said}")
        return
    advice = ADVICE[Reason(reason)]
    echo(f"{reason}: {advice.said}.")
    echo(f"Is a replay safe? {advice.safe}.\n")
    for text in filter(None, (advice.do, advice.more)):
        echo(textwrap.fill(text, 100, break_on_hyphens=False))
    echo("\n" + command(f"causes --reason {reason}"))
    echo(command(f"list --reason {reason}"))

"""The `explain` command."""

import textwrap

import click

from harness.cli.show import command
from harness.cli.terminal import choice, say
from harness.core.failure import Reason
from harness.core.reasons import ADVICE


@click.command(epilog="Exit codes: 0 done; 2 wrong usage.")
@click.argument("reason", type=choice(list(Reason)), required=False, metavar="[REASON]")
def explain(reason: str | None) -> None:
    """Explain a dead letter reason, or list them all."""
    if reason is None:
        longest = max(map(len, Reason))
        for known, advice in ADVICE.items():
            say(f"{known:<{longest}}  {advice.said}")
        return
    advice = ADVICE[Reason(reason)]
    say(f"{reason}: {advice.said}.")
    say(f"Is a replay safe? {advice.safe}.\n")
    for text in filter(None, (advice.do, advice.more)):
        say(textwrap.fill(text, 100))
    say("\n" + command(f"causes --reason {reason}"))
    say(command(f"list --reason {reason}"))

"""The options and parameter types that several commands share."""

from collections.abc import Callable, Iterable
from datetime import datetime
from functools import wraps
from typing import Any

import click
from click.core import ParameterSource

from harness.core.durations import parse_duration, parse_time, reject_months
from harness.core.errors import UsageError
from harness.ops.cli.terminal import ACTOR, os_user


def _keep_actor(ctx: click.Context, param: click.Parameter, actor: str) -> None:
    ctx.meta[ACTOR] = actor


#: `current_admin` applies this option, so a command has no parameter for it.
actor_option = click.option(
    "--actor",
    default=os_user,
    show_default="the OS user",
    callback=_keep_actor,
    expose_value=False,
    help="The name to record in the audit log.",
)
limit_option = click.option(
    "--limit", type=click.IntRange(1), default=50, show_default=True, help="Maximum number of rows."
)
reveal_option = click.option("--reveal", is_flag=True, help="Show masked values. This is recorded in the audit log.")
json_option = click.option("--json", "as_json", is_flag=True, help="Write JSON instead of text.")


def combine(*several: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Combine option decorators, preserving their order."""

    def add(function: Any) -> Any:
        for option in reversed(several):
            function = option(function)
        return function

    return add


class Parsed(click.ParamType):  # type: ignore[type-arg]  # not generic in older click
    """A value that a function reads. Given the bare function, click may drop its error message."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._parse(value) if isinstance(value, str) else value
        except (ValueError, OverflowError, UsageError) as error:
            self.fail(str(error), param, ctx)


def _parse_age(text: str) -> float:
    reject_months(text)
    return parse_duration(text)


#: A duration such as `1h 30m` in seconds, and one that selects rows by their age.
DURATION = Parsed("duration", parse_duration)
AGE = Parsed("duration", _parse_age)
#: A time such as `2027-01-02 18:00 UTC`. The default zone is local.
TIME = Parsed("time", lambda text: parse_time(text).astimezone())


def choice(values: Iterable[str]) -> Any:
    """Return a parameter type that accepts one of `values` in any case."""
    return click.Choice([str(value) for value in values], case_sensitive=False)


def until_options(function: Any) -> Any:
    """Add --until and --for, passed as `until`: a time, seconds from now, or None."""

    @click.option("--until", type=TIME, help="Until this time: '2027-01-02 18:00 UTC'.")
    @click.option("--for", "span", type=DURATION, metavar="DURATION", help="For this duration: 15m, 2h, 1d12h.")
    @wraps(function)
    def read(*args: Any, until: datetime | None, span: float | None, **more: Any) -> Any:
        if until is not None and span is not None:
            raise click.UsageError("Specify --until or --for, not both.")
        return function(*args, until=span if until is None else until, **more)

    return read


def reject_options(*flags: str, why: str) -> None:
    """Raise UsageError if the current command was given one of these options. `why` follows "does not apply"."""
    ctx = click.get_current_context()
    for option in ctx.command.params:
        if option.opts[0] in flags and ctx.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE:
            ctx.fail(f"{option.opts[0]} does not apply {why}. Nothing was done.")

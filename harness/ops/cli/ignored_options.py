"""Refuse the options that click would accept and then ignore."""

from collections import Counter

import click
from click.core import ParameterSource


def reject_ignored_options(command: click.Command, parent: click.Context, name: str, args: list[str]) -> None:
    """Raise UsageError for a repeated option that takes one value, or for a group's option before a subcommand."""
    ctx = command.context_class(command, parent=parent, info_name=name)
    try:
        _, rest, seen = command.make_parser(ctx).parse_args([*args])
    except click.UsageError:  # the real parse reports it
        return
    options = Counter(each for each in seen if isinstance(each, click.Option))
    for option, count in options.items():
        if count > 1 and not option.multiple:
            ctx.fail(f"{option.opts[0]} was given {count} times, but it can be used only once. Nothing was done.")
    if isinstance(command, click.Group) and rest and (inner := command.get_command(ctx, rest[0])):
        if misplaced := [each.opts[0] for each in options if each.expose_value]:
            ctx.fail(f"{misplaced[0]} does not apply to `{rest[0]}`, whose own options follow its name.")
        reject_ignored_options(inner, ctx, rest[0], rest[1:])


def reject_options(*flags: str, why: str) -> None:
    """Raise UsageError if the current command was given one of these options. `why` follows "does not apply"."""
    ctx = click.get_current_context()
    for option in ctx.command.params:
        if option.opts[0] in flags and ctx.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE:
            ctx.fail(f"{option.opts[0]} does not apply {why}. Nothing was done.")

"""The `limits` commands."""

from dataclasses import asdict

import click

from harness.core.quoting import escape
from harness.ops.cli.options import actor_option, json_option
from harness.ops.cli.output import INDENT, format_time, pluralize, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, current_admin, current_harness, fail
from harness.ops.cli.unmatched import reject_damaged, warn_if_damaged
lazy from harness.features.limits.values import Allowance
lazy from harness.ops.jobs.limits import KeyUse, Limiting, LimitUse, NoSuchLimit, NothingToReset, build_allowance


@click.group(invoke_without_command=True, epilog=EXIT_CODES)
@json_option
@click.pass_context
def limits(ctx: click.Context, as_json: bool) -> None:
    """Show the use of limits, or override one key."""
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_limits, as_json=as_json)


@limits.command("list", epilog=EXIT_CODES)
@click.argument("name", required=False)
@click.argument("key", required=False)
@click.option("--keys", type=click.IntRange(0), default=10, show_default=True, help="Keys to show for each limit.")
@json_option
def list_limits(name: str | None, key: str | None, keys: int, as_json: bool) -> None:
    """List the limits, or the one called NAME, with their overridden and busiest keys or only KEY."""
    try:
        found = _load().find(name, key=key, most=keys)
    except NoSuchLimit as error:
        fail(str(error), NO_MATCH)
    if as_json:
        write_json([asdict(limit) for limit in found])
        return
    for limit in found:
        _write(limit)
    if not found:
        write_line("no job has limits")


@limits.command("set", epilog=EXIT_CODES)
@click.argument("name")
@click.argument("key", required=False)
@click.option("--concurrency", type=int, metavar="N", help="The number of jobs that may run at once.")
@click.option("--rate", metavar="RATE", help="The rate of starts, such as 10/s or 5000/h.")
@click.option("--burst", type=int, metavar="N", help="The number of jobs that may start together.")
@click.option("--reason", required=True, help="The reason, shown with the key and in the audit log.")
@actor_option
@json_option
def set_limit(
    name: str, key: str | None, concurrency: int | None, rate: str | None, burst: int | None, reason: str, as_json: bool
) -> None:
    """Override the limit NAME for KEY, until it is reset.

    Omit KEY for a limit that has none. Numbers that are not given come from the limit's definition. The next job that
    starts obeys the override, and running jobs finish.
    """
    try:
        allowance = _load().override(name, key, build_allowance(concurrency, rate, burst), reason)
    except NoSuchLimit as error:
        fail(str(error), NO_MATCH)
    warn_if_damaged(key)
    _confirm(name, key, allowance, as_json)


@limits.command("reset", epilog=EXIT_CODES)
@click.argument("name")
@click.argument("key", required=False)
@click.option("--note", help="The reason, for the audit log.")
@actor_option
@json_option
def reset_limit(name: str, key: str | None, note: str | None, as_json: bool) -> None:
    """Remove the override of the limit NAME for KEY, and end its hold."""
    try:
        allowance = _load().reset(name, key, note)
    except NothingToReset as error:
        reject_damaged([name, key])
        fail(str(error), NO_MATCH)
    _confirm(name, key, allowance, as_json)


def _load() -> Limiting:
    current_harness().app.loader.import_default_modules()
    return current_admin().limits


def _confirm(name: str, key: str | None, allowance: Allowance, as_json: bool) -> None:
    if as_json:
        write_json({"name": name, "key": key, "allowance": asdict(allowance)})
    else:
        write_line(f"{escape(name if key is None else f'{name} {key}')}: {str(allowance) or 'not defined'}")


def _write(limit: LimitUse) -> None:
    defined = f"{limit.allowance}{' per key' if limit.is_keyed else ''}" if limit.tasks else "not defined in this app"
    write_line(f"{limit.name}: {defined}; {limit.running} running, {limit.waiting} waiting")
    for key in limit.keys:
        write_line(f"{INDENT}{'(no key)' if key.key is None else escape(key.key)}: {_describe(key)}")
        if key.holders:
            more = f" and {key.running - len(key.holders)} more" if key.running > len(key.holders) else ""
            write_line(f"{INDENT * 2}held by {', '.join(map(escape, key.holders))}{more}")
    if (omitted := limit.active_keys - len(limit.keys)) > 0:
        write_line(f"{INDENT}and {pluralize(omitted, 'more key')}")


def _describe(key: KeyUse) -> str:
    parts = [f"{key.running} of {key.allowance.concurrency} running"] if key.allowance.concurrency else []
    parts.append(f"{key.waiting} waiting" + (f" since {format_time(key.waiting_since)}" if key.waiting else ""))
    if key.held_until:
        parts.append(f"held until {format_time(key.held_until)}")
    if key.override:
        parts.append(escape(f"set to {key.override.allowance} by {key.override.actor}: {key.override.reason}"))
    return "; ".join(parts)

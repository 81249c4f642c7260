"""The `console` command and its token management."""

import shlex
import threading
from collections.abc import Sequence
from ipaddress import ip_address

import click

from harness.ops.access.identity import HIGHEST, Permission
from harness.ops.cli.options import DURATION, actor_option, choice, json_option
from harness.ops.cli.output import format_time, pluralize, write_entries, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, current_admin, current_harness, fail, os_user
from harness.ops.console.packages import find_missing
lazy from harness.ops.access.queries import Token
lazy from harness.ops.alerts.stand_in import start_stand_in
lazy from harness.ops.lost_runs import list_reaping_routines
lazy from harness.ops.routines import start_routines


@click.group(invoke_without_command=True, epilog=EXIT_CODES)
@click.option("--host", default="127.0.0.1", show_default=True, help="The address to bind; 0.0.0.0 for all.")
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    default=8100,
    show_default=True,
    help="The port to bind; 0 picks a free one.",
)
@click.pass_context
def console(ctx: click.Context, host: str, port: int) -> None:
    """Serve the web console and HTTP API.

    Runs until Ctrl-C or SIGTERM. On a loopback address it prints a one-time sign-in link with every permission. Other
    addresses require a token, a trusted proxy or harness_console_identify.

    It also records the tasks of vanished workers and, while no watch process is running, evaluates and sends alerts.
    """
    if ctx.invoked_subcommand is not None:
        return
    if missing := find_missing():
        fail(f"The console requires packages that are missing or too old: pip install {shlex.join(missing)}")
    from harness.ops.console.serve import serve  # requires the extra

    current_admin().tokens.find()  # fails early if the tables are missing
    harness = current_harness()
    stop = threading.Event()
    if harness.settings.alerts or harness.settings.track:
        harness.app.loader.import_default_modules()  # their routes and `throws` affect alerts, their signatures masking
    if routines := list_reaping_routines(harness):
        start_routines(harness, stop, routines, "console")
    if harness.settings.alerts:
        start_stand_in(harness, stop, "console")
    try:
        serve(harness, host, port, os_user() if is_loopback(host) else None)
    finally:
        stop.set()


def is_loopback(host: str) -> bool:
    """Return whether the address is reachable only from this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@console.group(epilog=EXIT_CODES)
def token() -> None:
    """Create, list and revoke access tokens."""


@token.command("create", epilog=EXIT_CODES)
@click.argument("name")
@click.option(
    "--permission",
    "permissions",
    type=choice([*Permission, "all"]),
    multiple=True,
    default=["view"],
    show_default=True,
    help="A permission to grant. Repeatable.",
)
@click.option("--tenant", "tenants", multiple=True, help="Grant access to this tenant. Repeatable.")
@click.option("--all-tenants", is_flag=True, help="Grant access to all tenants. Jobs without one need `platform`.")
@click.option(
    "--clearance", type=click.IntRange(0, HIGHEST), default=0, show_default=True, help="The highest visible data level."
)
@click.option("--expires", type=DURATION, help="The token's lifetime: 12h, 90d.")
@actor_option
@json_option
def create(
    name: str,
    permissions: tuple[str, ...],
    tenants: tuple[str, ...],
    all_tenants: bool,
    clearance: int,
    expires: float | None,
    as_json: bool,
) -> None:
    """Create and print a token for NAME.

    Only its hash is stored, so it cannot be shown again. NAME appears in the audit log.
    """
    if all_tenants and tenants:
        raise click.UsageError("Specify --tenant or --all-tenants, not both.")
    if tenants and "platform" in permissions:
        raise click.UsageError("--permission platform gives access to every tenant. Remove it, or remove --tenant.")
    if "all" in permissions:
        permissions = tuple(each for each in Permission if not (tenants and each is Permission.platform))
    if not (tenants or all_tenants or "platform" in permissions):
        hint = "Use --tenant, --all-tenants or --permission platform."
        click.echo(f"Warning: this token has no tenants, so it will see no jobs. {hint}", err=True)
    if not name.strip():
        raise click.UsageError("NAME is empty. Name the token's owner.")
    scope = None if all_tenants or "platform" in permissions else tenants
    secret = current_admin().tokens.create(name.strip(), permissions, scope, clearance, expires)
    if as_json:
        write_json({"name": name, "token": secret})
    else:
        write_line(secret)


@token.command("list", epilog=EXIT_CODES)
@json_option
def list_(as_json: bool) -> None:
    """List valid tokens, oldest first."""
    tokens = current_admin().tokens.find()
    if as_json:
        names = ("id", "name", "permissions", "tenants", "clearance", "created_at", "expires_at")
        write_json([{name: getattr(each, name) for name in names} for each in tokens])
    elif tokens:
        write_entries((">id", "created", ">clearance", "name"), map(_entry, tokens))
    else:
        write_line("no tokens")


def _entry(token: Token) -> tuple[Sequence[str], str]:
    cells = (str(token.id), format_time(token.created_at), str(token.clearance), token.name)
    tenants = "all" if token.tenants is None else ", ".join(token.tenants) or "none"
    until = f"; until {format_time(token.expires_at)}" if token.expires_at else ""
    return cells, f"permissions: {', '.join(token.permissions)}; tenants: {tenants}{until}"


@token.command("revoke", epilog=EXIT_CODES)
@click.argument("token_ids", type=int, nargs=-1, required=True, metavar="ID...")
@actor_option
def revoke(token_ids: tuple[int, ...]) -> None:
    """Revoke tokens and end their sessions."""
    revoked = current_admin().tokens.revoke(token_ids)
    if len(revoked) < len(token_ids):
        missing = ", ".join(str(each) for each in token_ids if each not in revoked)
        fail(f"There is no token {missing}. {pluralize(len(revoked), 'token')} revoked.", NO_MATCH)
    write_line(f"{pluralize(len(revoked), 'token')} revoked")

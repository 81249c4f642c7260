"""The `empty-copy` command."""

import click

from harness.ops.cli.terminal import (
    EXIT_CODES,
    actor_option,
    current_admin,
    json_option,
    rerun_command,
    write_json,
    write_line,
)


@click.command("empty-copy", epilog=EXIT_CODES)
@click.argument("database")
@click.option("--reason", default="a copy of another database", help="The reason, for the audit log.")
@click.option("--yes", is_flag=True, help="Empty it. The default is to count.")
@actor_option
@json_option
def empty_copy(database: str, reason: str, yes: bool, actor: str, as_json: bool) -> None:
    """Delete the waiting work of every service from a copy of a database.

    DATABASE must be the name of the app's database, and no worker may be using it. This deletes waiting tasks, copies
    of tracked runs, leases and unsent notifications, without dead letters. It cancels bulk operations, and excludes the
    open dead letters from automatic replay. The fences stay, so finished jobs are still deduplicated.
    """
    emptier = current_admin(actor, import_tasks=False).copies
    counts = emptier.empty(database, reason) if yes else emptier.count(database)
    if as_json:
        write_json({"dry_run": not yes, **counts})
    else:
        for kind, count in counts.items():
            write_line(f"{kind.replace('_', ' ')}: {count}")
    if not yes:
        emptier.check(database, reason)
    if not as_json:
        write_line(f"emptied {database}" if yes else f"nothing was changed; to empty it: {rerun_command('--yes')}")

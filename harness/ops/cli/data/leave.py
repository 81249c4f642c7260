"""The `leave` command."""

from dataclasses import asdict

import click

from harness.ops.cli.terminal import (
    EXIT_CODES,
    actor_option,
    current_admin,
    fail,
    json_option,
    rerun_command,
    write_json,
    write_line,
)


@click.command(epilog=EXIT_CODES)
@click.option("--yes", is_flag=True, help="Hand the tasks over. The default is to count.")
@click.option("--ignore-order", is_flag=True, help="Also hand over jobs that wait for their turn in an ordering key.")
@actor_option
@json_option
def leave(yes: bool, ignore_order: bool, actor: str, as_json: bool) -> None:
    """Hand waiting tasks to the broker, before you remove the harness.

    Each retry, scheduled job and stored message is published with its due time as the ETA, for plain Celery workers to
    run. Revoked tasks and the harness's own are deleted, as are its entries in django-celery-beat. The service's
    workers must be stopped. It exits with 1 if a task, a message or an open dead letter remains.
    """
    leaver = current_admin(actor).leaving
    found = leaver.leave(ignore_order=ignore_order) if yes else leaver.count()
    counts = asdict(found)
    rejected = counts.pop("rejected")
    if as_json:
        write_json({"dry_run": not yes, **counts, "rejected": rejected})
    else:
        for kind, count in counts.items():
            write_line(f"{kind.replace('_', ' ')}: {count}")
        for job_id, error in rejected.items():
            write_line(f"rejected {job_id}: {error}")
    if not yes:
        leaver.check(found, ignore_order=ignore_order)
    if not as_json:
        done = "the waiting tasks are now in the broker"
        write_line(done if yes else f"nothing was changed; to hand the waiting tasks over: {rerun_command('--yes')}")
    if rejected or found.paused_tasks or found.open_dead_letters:
        fail(
            "Dropping the tables would still lose work. Resume or cancel the paused tasks, fix the rejected ones, and "
            "replay or discard the dead letters. Then run this command again."
        )

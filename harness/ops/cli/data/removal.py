"""The commands that remove data or waiting work: `erase`, `empty-copy` and `leave`."""

from dataclasses import asdict

import click

from harness.ops.cli.options import actor_option, json_option
from harness.ops.cli.output import pluralize, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, OK, PARTIAL, current_admin, exit_with, fail, rerun_command
from harness.ops.cli.unmatched import reject_damaged, report_unmatched


@click.command(epilog=EXIT_CODES)
@click.option("--job-id", help="Erase this job, with its ID conflicts and edited copies.")
@click.option("--tenant", help="Erase this tenant's jobs, and the tasks without a tenant that descend from them.")
@click.option("--reason", required=True, help="The reason, for the audit log. It can never be erased.")
@click.option("--unfinished", is_flag=True, help="Also cancel waiting jobs and discard open dead letters.")
@click.option("--yes", is_flag=True, help="Erase. The default is a dry run.")
@actor_option
@json_option
def erase(job_id: str | None, tenant: str | None, reason: str, unfinished: bool, yes: bool, as_json: bool) -> None:
    """Erase every stored copy of a job's or a tenant's arguments.

    This deletes dead letters, the audit log's messages, results, recorded runs, keys and attachments. Job IDs, fences
    and audit entries remain, and the audit log still verifies. Requires the role that owns the tables. Exit code 4
    means that the copies it lists remain.
    """
    if not (job_id or tenant):
        raise click.UsageError("Specify --job-id or --tenant.")
    eraser = current_admin().erasure
    unmatched = () if eraser.is_known(job_id=job_id, tenant=tenant) else (job_id, tenant)
    reject_damaged(unmatched)
    if not yes:
        report_unmatched(unmatched)
        copies = eraser.count(job_id=job_id, tenant=tenant)
        runs = eraser.count_runs(job_id=job_id, tenant=tenant)
        if as_json:
            write_json({"dry_run": True, **asdict(copies)} | ({} if runs is None else {"runs": runs}))
        else:
            letters = f"{pluralize(copies.dead_letters, 'dead letter')} ({copies.open_dead_letters} open)"
            write_line(f"found {letters} and {pluralize(copies.audit_messages, 'message')} in the audit log")
            write_line(f"{pluralize(copies.waiting, 'job')} waiting, {copies.running} running")
            if runs is not None:
                write_line(f"{pluralize(runs, 'run')} in the history")
        remains = eraser.rehearse(reason, job_id=job_id, tenant=tenant, unfinished=unfinished)
        if not as_json:
            for each in remains:
                write_line(f"would not be erased: {each}")
            write_line(f"nothing was erased; to erase: {rerun_command('--yes')}")
        exit_with(PARTIAL if remains else OK)
    erased = eraser.erase(reason, job_id=job_id, tenant=tenant, unfinished=unfinished)
    if not any(erased.counts.values()):  # a worker may have written a run meanwhile
        report_unmatched(unmatched)
    if as_json:
        notes = {"notes": erased.notes} if erased.notes else {}
        write_json({"dry_run": False, **erased.counts, "remains": erased.remains, **notes})
    else:
        counts = (pluralize(count, kind.replace("_", " ").removesuffix("s")) for kind, count in erased.counts.items())
        write_line(f"erased {', '.join(counts)}")
        for each in erased.remains:
            write_line(f"not erased: {each}")
        for each in erased.notes:
            write_line(each)
    exit_with(PARTIAL if erased.remains else OK)


@click.command("empty-copy", epilog=EXIT_CODES)
@click.argument("database")
@click.option("--reason", default="a copy of another database", help="The reason, for the audit log.")
@click.option("--yes", is_flag=True, help="Empty it. The default is to count.")
@actor_option
@json_option
def empty_copy(database: str, reason: str, yes: bool, as_json: bool) -> None:
    """Delete the waiting work of every service from a copy of a database.

    DATABASE must be the name of the app's database, and no worker may be using it. This deletes waiting tasks, copies
    of tracked runs, leases and unsent notifications, without dead letters. It cancels bulk operations, and excludes the
    open dead letters from automatic replay. The fences stay, so finished jobs are still deduplicated.
    """
    emptier = current_admin(import_tasks=False).copies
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


@click.command(epilog=EXIT_CODES)
@click.option("--yes", is_flag=True, help="Hand the tasks over. The default is to count.")
@click.option("--ignore-order", is_flag=True, help="Also hand over jobs that wait for their turn in an ordering key.")
@actor_option
@json_option
def leave(yes: bool, ignore_order: bool, as_json: bool) -> None:
    """Hand waiting tasks to the broker, before you remove the harness.

    Each retry, scheduled job and stored message is published with its due time as the ETA, for plain Celery workers to
    run. Revoked tasks and the harness's own are deleted, as are its entries in django-celery-beat. The service's
    workers must be stopped. It exits with 1 if a task, a message or an open dead letter remains.
    """
    leaver = current_admin().leaving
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

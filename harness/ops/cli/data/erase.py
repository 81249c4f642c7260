"""The `erase` command."""

from dataclasses import asdict

import click

from harness.ops.cli.terminal import (
    EXIT_CODES,
    OK,
    PARTIAL,
    actor_option,
    current_admin,
    json_option,
    pluralize,
    rerun_command,
    write_json,
    write_line,
)
from harness.ops.cli.unmatched import reject_damaged, report_unmatched


@click.command(epilog=EXIT_CODES)
@click.option("--job-id", help="Erase this job, with its ID conflicts and edited copies.")
@click.option("--tenant", help="Erase this tenant's jobs, and the tasks without a tenant that descend from them.")
@click.option("--reason", required=True, help="The reason, for the audit log. It can never be erased.")
@click.option("--unfinished", is_flag=True, help="Also cancel waiting jobs and discard open dead letters.")
@click.option("--yes", is_flag=True, help="Erase. The default is a dry run.")
@actor_option
@json_option
@click.pass_context
def erase(
    ctx: click.Context,
    job_id: str | None,
    tenant: str | None,
    reason: str,
    unfinished: bool,
    yes: bool,
    actor: str,
    as_json: bool,
) -> None:
    """Erase every stored copy of a job's or a tenant's arguments.

    This deletes dead letters, the audit log's messages, results, recorded runs, keys and attachments. Job IDs, fences
    and audit entries remain, and the audit log still verifies. Requires the role that owns the tables. Exit code 4
    means that the copies it lists remain.
    """
    if not (job_id or tenant):
        raise click.UsageError("Specify --job-id or --tenant.")
    eraser = current_admin(actor).erasure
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
        ctx.exit(PARTIAL if remains else OK)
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
    ctx.exit(PARTIAL if erased.remains else OK)

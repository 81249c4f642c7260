"""The `inbox` and `reorder` commands."""

from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from harness.core.durations import format_duration
from harness.core.quoting import escape
from harness.core.text import short_type
from harness.ops.cli.options import AGE, actor_option, choice, combine, json_option, limit_option, until_options
from harness.ops.cli.output import format_time, job_command, pluralize, write_entries, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, OK, confirm, current_admin, current_harness, exit_with, fail
from harness.ops.cli.unmatched import check_unmatched, is_damaged, reject_damaged, report_unmatched
from harness.outcomes.state import STATES, Wait
lazy from harness.ops.jobs.actions import MAX_CANCELLED
lazy from harness.ops.jobs.cancel import NotInInbox
lazy from harness.ops.jobs.rescheduling import Rescheduled
lazy from harness.store.key_locks import HeldKey
lazy from harness.store.ordering import MAX_COUNTED
lazy from harness.store.waiting import JobFilter, select_kinds

#: Maximum number of IDs printed.
MAX_IDS_SHOWN = 20
#: Maximum number of tasks that one command cancels.
MAX_MATCHED = 100_000
_CODES = "Exit codes: 0 success, even if the inbox is empty; 1 error; 2 usage error."
_DUE = {
    Wait.worker: "sent, again {}",
    Wait.ready: "not ready, again {}",
    Wait.broker: "stuck, again {}",
    Wait.sender: "waiting for its sender",
    Wait.turn: "waiting for its turn",
    Wait.lease: "held",
    Wait.pause: "paused",
}
#: The options that `_build_filter` reads.
filter_options = combine(
    click.option("--state", type=choice(STATES), help="Filter by state."),
    click.option(
        "--waits-for", type=choice(Wait), metavar="WHAT", help=f"Filter by what they wait for: {', '.join(Wait)}."
    ),
    click.option("--task", help="Filter by task."),
    click.option("--queue", help="Filter by queue."),
    click.option("--tenant", help="Filter by tenant."),
    click.option("--key", "ordering_key", help="Filter by ordering key."),
    click.option("--lease", metavar="NAME", help="Filter by the lock or limit that they wait for."),
)


def _build_filter(given: dict[str, Any]) -> JobFilter:
    kind = given.pop("waits_for")
    return JobFilter(select_kinds(given.pop("state"), Wait(kind) if kind else None), **given)


class _Inbox(click.Group):
    """Suggest the `job` command for an unknown subcommand."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and self.get_command(ctx, args[0]) is None:
            ctx.fail(f"No such command {args[0]!r}. To look up a job: {job_command(args[0])}")
        return super().resolve_command(ctx, args)


@click.group(cls=_Inbox, invoke_without_command=True, epilog=_CODES)
@limit_option
@filter_options
@click.option("--blocked", is_flag=True, help="List blocked ordering keys instead.")
@json_option
@click.pass_context
def inbox(ctx: click.Context, /, limit: int, blocked: bool, as_json: bool, **given: Any) -> None:
    """List waiting jobs and the outbox, next due first.

    The "due" column shows:

    \b
    now, in 5 min            when it is due to go to a worker
    sent, again in 5 min     queued or running; republished then if it has no outcome
    running                  a lease or a worker's report shows that it runs
    claimed, until 03:12:44  running outside a transaction; its claim expires then (UTC)
    not ready, again in 5 s  its handler raised NotReady
    held                     waiting for a lock, a limit or a unique key
    paused                   its task, queue, tenant or ordering key is paused
    stuck, again in 5 min    the broker did not accept it
    waiting for its turn     behind an older job or dead letter with its ordering key

    "relay error" is why publishing failed. "last error" is from the latest attempt; --json includes the traceback.

    --blocked lists the ordering keys blocked by a dead letter (on_dead="block"), which resume after a successful replay
    or a discard, and those waiting for an open transaction that enqueued an older job. With --json, each key has
    ordering_key, dead_letter_id, task, job_id, reason, status, since and waiting (counted up to 10,000). If the reason
    is open_transaction, transactions lists pid, prepared, user, application_name, state, open_for (seconds) and
    query_start.
    """
    if blocked and any(value is not None for value in given.values()):
        raise click.UsageError("The filters apply only to the list, not to --blocked.")
    if ctx.invoked_subcommand is not None:
        return
    if blocked:
        _blocked(limit, as_json)
    else:
        _list(_build_filter(given), limit, as_json)


@inbox.command("now", epilog=EXIT_CODES)
@click.argument("job_ids", metavar="[JOB_ID]...", nargs=-1)
@click.option("--task", help="Select this task's waiting jobs.")
@actor_option
@json_option
def now_(job_ids: tuple[str, ...], task: str | None, as_json: bool) -> None:
    """Run waiting jobs now, by ID or task.

    Attempt counts are kept. Published and running jobs are unchanged, and ordered jobs still wait for their turn.
    """
    if not job_ids and task is None:
        raise click.UsageError("Specify job IDs or --task.")
    _reject_damaged(job_ids, task)
    result = current_admin().steering.run_now(job_ids or None, task=task)
    _report_skipped(job_ids, task, result)
    due = result.due
    if as_json:
        write_json({"due": due})
    elif due:
        more = " …" if len(due) > MAX_IDS_SHOWN else ""
        write_line(f"{pluralize(len(due), 'job')} due now: {', '.join(due[:MAX_IDS_SHOWN])}{more}")
    elif not result.kept:
        hint = f"; see: {job_command(job_ids[0])}" if job_ids else ""
        write_line(f"no matching job is waiting in the inbox{hint}")
    exit_with(OK if due else NO_MATCH)


def _reject_damaged(job_ids: Sequence[str], task: str | None) -> None:
    """End the command if a damaged ID or task name is not that of a job in the inbox."""
    filters = {job_id: JobFilter(job_ids=(job_id,), task=task) for job_id in job_ids}
    filters |= {} if task is None else {task: JobFilter(task=task)}
    reject_damaged(each for each in filter(is_damaged, filters) if not current_admin().jobs.total(filters[each]))


def _report_skipped(job_ids: Sequence[str], task: str | None, result: Rescheduled) -> None:
    if result.warning:
        click.echo(f"Warning: {escape(result.warning)}", err=True)
    done = {*result.changed, *result.kept}
    skipped = [each for each in job_ids if each not in done]
    if not done.issubset(job_ids):  # an outbox row is not named after its task's ID
        skipped = [each for each in skipped if not current_admin().jobs.total(JobFilter(job_ids=(each,), task=task))]
    report_unmatched([*skipped, None if done else task])


@inbox.command("resend", epilog=EXIT_CODES)
@click.option("--queue", help="Only jobs of this queue.")
@actor_option
@json_option
def resend_(queue: str | None, as_json: bool) -> None:
    """Publish sent jobs again after the broker lost its messages.

    Without this, they are resent when their lease expires (harness_lease). It is safe if the broker still has the
    messages: the fence deduplicates them. Running, scheduled and paused jobs are not affected.
    """
    job_ids = current_admin().steering.resend(queue)
    if not job_ids:
        check_unmatched(queue)
    if as_json:
        write_json({"due": job_ids})
    else:
        write_line(f"{pluralize(len(job_ids), 'job')} due now" if job_ids else "no inbox job is waiting in the broker")
    exit_with(OK if job_ids else NO_MATCH)


@inbox.command("cancel", epilog=EXIT_CODES)
@click.argument("job_id", required=False)
@click.option("--note", required=True, help="The reason, for its dead letter and the audit log.")
@filter_options
@click.option("--expect", type=click.IntRange(0), metavar="N", help="Proceed only if at most N match.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@actor_option
@json_option
def cancel_(job_id: str | None, note: str, expect: int | None, yes: bool, as_json: bool, **given: Any) -> None:
    """Cancel waiting tasks, by ID or filter.

    Each becomes a `revoked` dead letter, which can be replayed, and its ordering key continues. With filters, confirm
    the number of matches at the prompt, with --expect or with --yes. With an ID, pass --task if several tenants use it.
    For a running job, use the `cancel` command. For a message that is still in the broker, use Celery's `revoke`.
    """
    if not note.strip():
        raise click.UsageError("--note is empty. Give a reason for the audit log.")
    if job_id is None:
        if not any(given.values()) or "" in given.values():
            raise click.UsageError("Specify a job ID, or filters such as --task or --queue. None may be empty.")
        _cancel_matching(_build_filter(given), note, expect, is_confirmed=yes, as_json=as_json)
        return
    task = given.pop("task")
    if expect is not None or any(value is not None for value in given.values()):
        raise click.UsageError("Specify a job ID or filters, not both.")
    _reject_damaged([job_id], task)
    try:
        dead = current_admin().steering.cancel(job_id, note, task=task)
    except NotInInbox as error:
        fail(str(error), NO_MATCH)
    if as_json:
        write_json([{"job_id": job_id, "dead_letter_id": each.dead_letter_id} for each in dead])
        return
    for each in dead:
        write_line(f"job {job_id} is cancelled: dead letter {each.dead_letter_id}")


def _cancel_matching(which: JobFilter, note: str, expect: int | None, *, is_confirmed: bool, as_json: bool) -> None:
    """Cancel the tasks that match now. Fewer than expected may match, because waiting tasks keep starting."""
    steering = current_admin().steering
    row_ids = steering.select(which, MAX_MATCHED)
    if not row_ids:
        check_unmatched(which.task, which.queue, which.tenant, which.ordering_key, which.lease)
    what = pluralize(len(row_ids), "waiting task")
    if expect is not None and len(row_ids) > expect:
        fail(f"--expect {expect}, but {what} matched. Nothing was done.")
    if row_ids and expect is None and not is_confirmed:
        confirm("cancel", what, len(row_ids))
    cancelled = []
    for start in range(0, len(row_ids), MAX_CANCELLED):
        cancelled += steering.cancel_rows(row_ids[start : start + MAX_CANCELLED], note)
    if as_json:
        write_json({"matched": len(row_ids), "cancelled": cancelled})
    elif row_ids:
        rest = "; the others have started" if len(cancelled) < len(row_ids) else ""
        write_line(f"{len(cancelled)} of {what} cancelled{rest}")
    else:
        write_line("no waiting task matches; the inbox does not hold the messages in Redis or RabbitMQ")
    if len(row_ids) == MAX_MATCHED:
        click.echo("More may match. Run the command again.", err=True)
    exit_with(OK if cancelled else NO_MATCH)


@inbox.command("postpone", epilog=EXIT_CODES)
@click.argument("job_ids", metavar="JOB_ID...", nargs=-1, required=True)
@click.option("--task", help="Only this task's job. Required if several tenants use the ID.")
@until_options
@click.option("--note", help="The reason, for the audit log.")
@actor_option
@json_option
def postpone_(
    job_ids: tuple[str, ...], task: str | None, until: datetime | float, note: str | None, as_json: bool
) -> None:
    """Delay waiting jobs --until a time or --for a duration.

    This does not use an attempt. Published and running jobs are unchanged, and so are those that are due later.
    """
    if until is None:
        raise click.UsageError("Specify --until or --for.")
    _reject_damaged(job_ids, task)
    result = current_admin().steering.postpone(job_ids, until, note, task=task)
    _report_skipped(job_ids, task, result)
    moved = result.changed
    if as_json:
        write_json({"postponed": moved})
    elif moved or result.kept:
        write_line(f"{pluralize(len(moved), 'job')} postponed")
    else:
        write_line("no matching job is waiting in the inbox")
    exit_with(OK if moved or result.kept else NO_MATCH)


@inbox.command("received", epilog=EXIT_CODES)
@click.option("--source", metavar="NAME", help="Filter by source.")
@click.option("--since", type=AGE, default="1d", show_default=True, help="How far back: 90m, 36h, 7d.")
@limit_option
@json_option
def received(source: str | None, since: float, limit: int, as_json: bool) -> None:
    """List received messages and their outcomes.

    Requires harness_keep_received. Unreadable messages are dead letters instead.
    """
    found = current_admin().jobs.received(source, timedelta(seconds=since), limit)
    if as_json:
        write_json([asdict(one) for one in found])
    elif found:
        rows = [((format_time(one.received_at), one.state or "?", one.source, one.task), one.job_id) for one in found]
        write_entries(("received", "state", "source", "task"), rows)
        write_line(pluralize(len(found), "message"))
    elif current_harness().settings.keep_received is None:
        write_line("retention is disabled: set harness_keep_received, in days")
    else:
        write_line("nothing was received")
    exit_with(OK if found else NO_MATCH)


def list_waiting(which: JobFilter, limit: int = 50) -> list[dict[str, Any]]:
    """Return inbox rows with masked errors and without arguments."""
    omitted = ("cursor", "current", "arguments", "correlation_id")
    jobs = current_admin().jobs
    is_key = which.ordering_key is not None and which == JobFilter(ordering_key=which.ordering_key)
    rows = jobs.in_order(str(which.ordering_key), limit=limit) if is_key else []
    rows = rows or jobs.find(which, limit=limit, payload=False)
    return [{name: value for name, value in row.items() if name not in omitted} for row in rows]


def _list(which: JobFilter, limit: int, as_json: bool) -> None:
    rows = list_waiting(which, limit)
    total = current_admin().jobs.total(which) if len(rows) == limit else len(rows)
    if as_json:
        write_json({"total": total, "jobs": rows})
    elif rows:
        write_entries(("due", ">attempts", "queue", "task"), [_entry(row) for row in rows])
        for reason in sorted({row["paused"] for row in rows if row["paused"]}):
            write_line(reason)
        write_line(("" if total == len(rows) else f"{len(rows)} of ") + pluralize(total, "job"))
    else:
        write_line("the inbox is empty" if which == JobFilter() else "no waiting job matches")


def format_due(seconds: float) -> str:
    return "now" if seconds <= 0 else f"in {format_duration(seconds)}"


def due(row: dict[str, Any]) -> str:
    """Return the "due" column of a row."""
    if row["claimed"]:
        return f"claimed, until {row['available_at'].astimezone(UTC):%H:%M:%S}"
    return "running" if row["running"] else _DUE.get(row["kind"], "{}").format(format_due(row["due_in"]))


def _entry(row: dict[str, Any]) -> tuple[Sequence[str], str]:
    more = [row["job_id"], pluralize(row["deliveries"], "delivery")]
    if row["outbox"]:
        more[1:] = ["in the outbox"]
    if row["dead_letter_id"]:
        more.append(f"replay of dead letter {row['dead_letter_id']}")
    if row["ordering_key"] is not None:
        more.append(f"key {row['ordering_key']}")
    if row["waits_for"]:
        more.append(row["waits_for"])
    detail = ", ".join(more)
    if row["kind"] == Wait.broker:
        detail += f"; relay error: {row['relay_error']}"
    if row["error_type"]:
        detail += f"; last error: {short_type(row['error_type'])}: {row['error_message']}"
    return (due(row), str(row["attempts"]), row["queue"], row["task"]), detail


def _blocked(limit: int, as_json: bool) -> None:
    jobs = current_admin().jobs
    now = datetime.now(UTC)
    found = jobs.blocked_keys(limit=limit)
    held = jobs.held_keys(limit)
    rows = [{"dead_letter_id": row.pop("letter_id"), **row, "transactions": []} for row in found]
    rows += [_held(key) for key in held]
    if as_json:
        write_json([row | {"transactions": [asdict(one) for one in row["transactions"]]} for row in rows])
    elif rows:
        write_entries((">dead letter", "since", ">waiting", "key"), [_blocked_entry(row, now) for row in rows])
    else:
        write_line("no key is blocked")


def _blocked_entry(row: dict[str, Any], now: datetime) -> tuple[Sequence[str], str]:
    since = format_duration((now - row["since"]).total_seconds())
    waiting = str(row["waiting"]) + ("+" if row["waiting"] >= MAX_COUNTED else "")
    if row["transactions"]:
        detail = f"{row['task']} {row['job_id']}: waits for {'; '.join(map(str, row['transactions']))}"
        return ("-", since, waiting, row["ordering_key"]), detail
    detail = f"{row['task']} {row['job_id']}: {row['reason']}, {row['status']}"
    return (str(row["dead_letter_id"]), since, waiting, row["ordering_key"]), detail


def _held(key: HeldKey) -> dict[str, Any]:
    """Describe a key held by open transactions in the same shape as a blocked key."""
    names = ("ordering_key", "task", "job_id", "since", "waiting", "transactions")
    row = {name: getattr(key, name) for name in names}
    return {"dead_letter_id": None, "reason": "open_transaction", "status": None, **row}


@click.command(epilog=EXIT_CODES)
@click.option("--yes", is_flag=True, help="Apply the change. The default is a dry run.")
@json_option
def reorder(yes: bool, as_json: bool) -> None:
    """Repair sequences and job order after logical replication.

    Logical replication copies tables but not sequences, so inserts fail with duplicate IDs and new jobs overtake
    waiting ones. Run this as the tables' owner, with workers, relays and producers stopped. It is not needed after
    pg_upgrade, a failover to a physical standby or a restore.
    """
    ahead, changed, sequences = current_admin().system.reorder(apply=yes)
    behind = [sequence for sequence in sequences if sequence.behind]
    if any(sequence.behind is None for sequence in sequences):
        click.echo("This role cannot read the ID sequences. Run the command as the tables' owner.", err=True)
    tables = [sequence.table for sequence in behind]
    if tables and not as_json:
        write_line(f"ID sequences {'advanced' if yes else 'to advance with --yes'}: {', '.join(tables)}")
    if as_json:
        write_json({"matched": ahead, "dry_run": not yes, "changed": changed, "sequences": tables})
    elif not ahead:
        write_line("no ordering positions need repair")
    elif yes:
        write_line(f"{pluralize(changed, 'position')} renumbered in the original order")
    else:
        write_line(f"{pluralize(ahead, 'position')} of another server found; nothing was done without --yes")
    exit_with(OK if ahead or behind else NO_MATCH)

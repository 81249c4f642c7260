"""The `dead-letters`, `replay-sweep` and `prune` commands."""

import difflib
import re
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import click

from harness.brokers.postgresql import is_postgresql
from harness.core.durations import format_duration
from harness.core.errors import NoSuchDeadLetter, Refused
from harness.core.quoting import escape
from harness.core.text import short_type
from harness.failures.failure import Reason
from harness.failures.reasons import EXCLUDED_FROM_BULK, count_attempts
from harness.ops.cli.options import AGE, Parsed, actor_option, choice, combine, json_option, limit_option, reveal_option
from harness.ops.cli.output import job_command, one_line, pluralize, width, write_entries, write_json, write_line
from harness.ops.cli.terminal import (
    EXIT_CODES,
    FAILED,
    NO_MATCH,
    OK,
    PARTIAL,
    confirm,
    current_admin,
    current_harness,
    exit_with,
    fail,
    may_read_payloads,
    rerun_command,
)
from harness.ops.cli.unmatched import check_unmatched, report_unmatched
from harness.ops.request import DEFAULT_RATE, read_pair, read_rate, read_status, read_text
from harness.outcomes.state import DEAD_LETTER_STATUSES
lazy from harness.maintenance.replay import Result, no_such_dead_letter
lazy from harness.ops.admin import Admin
lazy from harness.ops.cli.letters.paced_replay import replay_paced, show_progress
lazy from harness.ops.cli.letters.show import (
    audit_json,
    cause_json,
    dead_letter_json,
    describe_cause,
    write_dead_letter,
)
lazy from harness.ops.errors import NotFound
lazy from harness.ops.letters.actions import DeadLetterReview
lazy from harness.ops.letters.bulk import check_size
lazy from harness.ops.letters.bulk_queries import BulkRequest
lazy from harness.ops.letters.causes import CauseReader
lazy from harness.ops.letters.messages import CauseMessages
lazy from harness.ops.records import ErrorGroup
lazy from harness.store.dead_letter_search import Argument, Filter
lazy from harness.store.dead_letters import DeadLetter

MAX_ERRORS_SHOWN = 20
#: The context key of the values of --argument, as they were typed.
_TYPED_ARGUMENTS = "harness.searched_arguments"
#: The context key of the IDs of the dead letters that --argument could not search.
_UNSEARCHED = "harness.unsearched"
LIST_EXIT_CODES = "Exit codes: 0 success, even if nothing matches; 1 error; 2 usage error."
#: What a replay or discard has done to each dead letter, by its ID.
type _Done = list[tuple[int, Result | Exception]]


class DeadLetterId(click.ParamType):  # type: ignore[type-arg]  # not generic in older click
    """A dead letter ID. For a job ID, the error suggests the `job` command."""

    name = "id"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            number = int(value)
        except TypeError, ValueError:
            number = -1
        if not 0 <= number < 2**63:
            self.fail(f"{value!r} is not a dead letter ID. {_advise_on_id(str(value), param)}", param, ctx)
        return number


def _advise_on_id(text: str, param: click.Parameter | None) -> str:
    takes_several = param is not None and param.nargs == -1
    if takes_several and text.lower() in ("all", "*"):
        return "To select all pending dead letters, write --status pending_review instead."
    if takes_several and (ends := re.fullmatch(r"(\d{1,12})(?:-|\.\.|:)(\d{1,12})", text)):
        return f"Ranges are not supported, so list each ID: $(seq {ends[1]} {ends[2]})"
    if takes_several and re.fullmatch(r"[\d,\s]*,[\d,\s]*|\d+(\s+\d+)+", text):
        return f"Pass each ID as a separate word: {' '.join(re.findall('[0-9]+', text))}"
    return f"To look up a job ID: {job_command(text)}"


reason_option = click.option(
    "--reason", type=choice(list(Reason)), metavar="REASON", help="Filter by reason: exhausted, permanent, …"
)


def _read_argument(text: str) -> Argument:
    name, value = read_pair(text, "=")
    click.get_current_context().meta.setdefault(_TYPED_ARGUMENTS, []).append(text)
    return current_harness().argument(name, value)


#: Each option is a field of `Filter`.
filter_options = combine(
    click.option(
        "--status",
        type=choice([*DEAD_LETTER_STATUSES, "all"]),
        help="Filter by status.  [default: pending_review; with IDs: all]",
    ),
    click.option("--task", help="Filter by task."),
    reason_option,
    click.option("--job-id", help="Filter by job ID."),
    click.option("--fingerprint", help="Filter by error fingerprint."),
    click.option("--tenant", help="Filter by tenant."),
    # An empty search, such as an unset shell variable, would select every dead letter.
    click.option(
        "--error",
        type=Parsed("text", partial(read_text, name="It")),
        help="Filter by a part of the error, ignoring case: 'HTTP 503'.",
    ),
    click.option(
        "--argument",
        "arguments",
        type=Parsed("name=value", _read_argument),
        multiple=True,
        callback=lambda ctx, param, found: found or None,
        help="Filter by argument: account_id=7. Repeatable.",
    ),
    click.option("--older", type=AGE, help="Minimum age: 2h, 7d, 1d12h."),
    click.option("--newer", type=AGE, help="Maximum age."),
)
search_masked_option = click.option(
    "--reveal", is_flag=True, help="Let --argument and --error match masked values. This is audited."
)
#: Options shared by `replay` and `discard`.
bulk_options = combine(
    click.argument("ids", type=DeadLetterId(), nargs=-1, metavar="[ID]..."),
    filter_options,
    search_masked_option,
    click.option("--limit", type=click.IntRange(1), help="Maximum number to change, oldest first."),
    click.option("--expect", type=click.IntRange(0), metavar="N", help="Proceed only if exactly N dead letters match."),
    click.option("--yes", is_flag=True, help="Skip the confirmation."),
    click.option("--dry-run", is_flag=True, help="Make every check, but change nothing."),
    actor_option,
    json_option,
)


@click.group("dead-letters", epilog=EXIT_CODES)
def dead_letters() -> None:
    """Inspect, replay or discard failed jobs."""


@dead_letters.command("list", epilog=LIST_EXIT_CODES)
@filter_options
@search_masked_option
@limit_option
@click.option("--before", type=DeadLetterId(), metavar="ID", help="Show the page of dead letters older than ID.")
@actor_option
@json_option
def list_(limit: int, before: int | None, reveal: bool, as_json: bool, **given: Any) -> None:
    """List dead letters, newest first.

    Shows pending ones unless --status is given. With --json, `total` counts all matches, and `next` is the value of
    --before for the next page, or null. The read is audited.
    """
    admin = current_admin()
    _explain_masked_search(admin, given, reveal=reveal)
    now = datetime.now(UTC)
    which = _search(admin, _filter(given), reveal=reveal)
    letters, total = admin.letters.list_records(which, limit=limit + 1, before=before, reveal=reveal)
    has_more, letters = len(letters) > limit, letters[:limit]
    if as_json:
        found = [dead_letter_json(dead_letter, brief=True) for dead_letter in letters]
        page = {"total": total, "next": letters[-1].id if has_more else None, "dead_letters": found}
        write_json(page | _describe_unsearched())
    elif letters:
        write_entries((">id", "age", "reason", ">attempts", "task"), [_entry(each, now) for each in letters])
        write_line(("" if total == len(letters) else f"{len(letters)} of ") + pluralize(total, "dead letter"))
        if has_more:
            write_line(f"next page: {rerun_command('--before', letters[-1].id)}")
    else:
        write_line(_nothing_matches(admin, given["task"]))


@dead_letters.command("causes", epilog=LIST_EXIT_CODES)
@click.option("--task", help="Filter by task.")
@reason_option
@click.option("--fingerprint", help="Filter by error fingerprint.")
@click.option("--tenant", help="Count only the dead letters of this tenant.")
@click.option("--newer", type=AGE, help="Maximum age of the latest failure: 2h, 7d, 1d12h.")
@limit_option
@json_option
def causes(limit: int, as_json: bool, tenant: str | None, reason: str | None, **given: Any) -> None:
    """Group pending dead letters by cause.

    A cause is a task, a reason and the statement that raised. Causes that are still failing or blocking other jobs come
    first. Each shows its newest error and a suggested command. If its messages differ, the most common ones are listed
    with their counts, which come from a sample if the cause has over 500 dead letters.
    """
    admin = current_admin()
    if not admin.is_read_only():
        admin.triage.update()
    which: dict[str, Any] = {"reason": None if reason is None else Reason(reason), "limit": limit, **given}
    found = [
        (cause, CauseMessages(admin).summarize(cause, tenant=tenant, is_pending=True))
        for cause in CauseReader(admin).find(tenant=tenant, **which)
        if cause.pending or (cause.retries and not as_json)
    ]
    if as_json:
        write_json([cause_json(cause, messages) for cause, messages in found])
    elif found:
        entries = [describe_cause(cause, messages, tenant) for cause, messages in found]
        write_entries((">count", "since", "reason", "task"), entries)
    else:
        write_line(_nothing_matches(admin, given["task"]))


def _entry(dead_letter: DeadLetter, now: datetime) -> tuple[Sequence[str], str]:
    age = format_duration((now - dead_letter.created_at).total_seconds())
    attempts = count_attempts(dead_letter.reason, dead_letter.attempts)
    values = (str(dead_letter.id), age, dead_letter.reason, str(attempts), dead_letter.task + _note(dead_letter))
    return values, f"{dead_letter.job_id}: {short_type(dead_letter.error_type)}: {dead_letter.error_message}"


def _note(dead_letter: DeadLetter) -> str:
    """Describe how a dead letter differs from a new pending one."""
    notes = []
    if dead_letter.status != "pending_review":
        notes.append("resolved" if dead_letter.status == "replayed" and dead_letter.resolved_at else dead_letter.status)
    elif dead_letter.replays:
        notes.append(f"failed again after {pluralize(dead_letter.replays, 'replay')}")
    if dead_letter.surfaced and not dead_letter.resolved_at:
        notes.append("surfaced")
    return f"  ({', '.join(notes)})" if notes else ""


def _explain_masked_search(admin: Admin, given: dict[str, Any], *, reveal: bool) -> None:
    """Fail if a reveal cannot be audited. Without one, say what a search skips, whether or not it has skipped any."""
    if reveal:
        may_read_payloads(admin, reveal=True)
        return
    for option, name in (("--argument", "arguments"), ("--error", "error")):
        if given[name]:
            click.echo(f"{option} matches a masked value only with --reveal.", err=True)


def _nothing_matches(admin: Admin, task: str | None) -> str:
    """Report an empty result, suggesting similar names for an unknown task."""
    text = "no dead letter matches"
    if task is None:
        return text
    known = admin.letters.task_names()
    if task in known:
        return text
    ends = sorted(name for name in known if name.endswith(f".{task}"))
    close = ends or difflib.get_close_matches(task, sorted(known), n=3)
    return f"{text}; there is no task {task}" + (f": did you mean {' or '.join(close)}?" if close else "")


@dead_letters.command("show", epilog=EXIT_CODES)
@click.argument("dead_letter_id", type=DeadLetterId(), metavar="ID")
@click.option("--full", is_flag=True, help="Include tracebacks, the message and the history.")
@reveal_option
@actor_option
@json_option
def show(dead_letter_id: int, full: bool, reveal: bool, as_json: bool) -> None:
    """Show a dead letter's error, arguments and attempts.

    Secrets are masked unless --reveal is given. The read is audited, so a read-only connection omits the arguments.
    """
    admin = current_admin()
    payload = may_read_payloads(admin, reveal=reveal)
    try:
        dead_letter = admin.letters.record(dead_letter_id, payload=payload, reveal=reveal)
        details = admin.letters.get(dead_letter_id, payload=False)
    except NotFound:
        fail(str(no_such_dead_letter(admin.service, dead_letter_id)), NO_MATCH)
    trail = [each for each in details.audit if each["action"] != "viewed"]
    if as_json:
        state = {"fence": details.fence, "in_inbox": details.in_inbox, "blocks": details.blocks}
        masked = [] if reveal or dead_letter.payload is None else details.row.masked_arguments
        write_json(dead_letter_json(dead_letter) | {"masked_arguments": masked, "audit": audit_json(trail)} | state)
    else:
        write_dead_letter(dead_letter, trail, details.fence, details.in_inbox, full=full, blocks=details.blocks)


@dead_letters.command("replay", epilog=EXIT_CODES)
@bulk_options
@click.option("--note", help="The reason, for the audit log.")
@click.option("--to-task", help="Redirect them to this job, if their task was renamed or removed.")
@click.option("--to-queue", help="Redirect them to this queue. This also moves a replayed job that still waits.")
@click.option("--current-limits", is_flag=True, help="Clear their stored time limits, so that the workers' own apply.")
@click.option(
    "--rate",
    type=Parsed("rate", lambda text: read_rate(click.FLOAT(text), "rate")),
    metavar="N",
    help="Replay at most N per second, up to 10,000.",
)
@click.option(
    "--stop-after", type=click.IntRange(1, 2**31 - 1), metavar="N", help="Stop when N jobs have failed again."
)
@click.option("--rerun-finished", is_flag=True, help="Confirm the replay of tasks that swallowed their error.")
@click.option("--no-effect", is_flag=True, help="State that jobs in doubt did not take effect. --note is the evidence.")
@click.option("--out-of-order", is_flag=True, help="Let them overtake earlier dead letters of their ordering key.")
def replay(
    to_task: str | None,
    to_queue: str | None,
    current_limits: bool,
    out_of_order: bool,
    rate: float | None,
    stop_after: int | None,
    **given: Any,
) -> None:
    """Run dead jobs again, by ID or filter.

    Each job keeps its ID, arguments, queue and time limits, and gets a full set of attempts. If it has already
    succeeded, its dead letter is resolved instead. With filters, confirm the number of matches at the prompt, with
    --expect or with --yes.

    Filters skip outcome_unknown and too_old, which may have taken effect, conflict, which would run in addition to
    the first job, and swallowed, whose task returned normally. Select these by ID or with --reason. The first two
    need --no-effect, a conflict needs confirmation, and swallowed needs --rerun-finished.

    With --rate or --stop-after, the command follows the replay until all are sent, and exits with 4 if it stops early.
    Ctrl-C stops it. If the command is killed, the watch process continues the replay. --stop-after needs time to see
    failures, so without --rate it replays 10 per second. It sends more only as the replayed jobs succeed:
    see "Stop a replay that fails" in the console's guide.
    """
    if rate or stop_after:
        if to_task or to_queue:
            raise click.UsageError("--rate and --stop-after cannot be combined with --to-task or --to-queue.")
        given["paced"] = BulkRequest(
            "replay",
            given["note"],
            rate or DEFAULT_RATE,
            stop_after,
            current_limits=current_limits,
            out_of_order=out_of_order,
        )
    to = current_harness().destination(to_task, to_queue, current_limits=current_limits)
    stated = {name: given[name] for name in ("rerun_finished", "no_effect")}
    action = partial(DeadLetterReview.replay_many, to=to, in_batches=True, out_of_order=out_of_order, **stated)
    _bulk("replay", action, skipped_reasons=EXCLUDED_FROM_BULK, to_queue=to_queue, **given)


retry = copy(replay)
retry.name = "retry"
retry.help = "Alias of `replay`."
dead_letters.add_command(retry)


@dead_letters.command("discard", epilog=EXIT_CODES)
@bulk_options
@click.option("--note", required=True, help="The reason, for the audit log.")
def discard(**given: Any) -> None:
    """Close dead letters permanently, by ID or filter.

    If a job has already succeeded, its dead letter is resolved instead. With filters, confirm the number of matches at
    the prompt, with --expect or with --yes.
    """
    _bulk("discard", partial(DeadLetterReview.discard_many, in_batches=True), **given)


def _bulk(
    verb: str,
    action: Callable[..., dict[str, int]],
    *,
    ids: tuple[int, ...],
    limit: int | None,
    expect: int | None,
    yes: bool,
    dry_run: bool,
    note: str | None,
    as_json: bool,
    reveal: bool,
    skipped_reasons: tuple[Reason, ...] = (),
    paced: BulkRequest | None = None,
    rerun_finished: bool = False,
    no_effect: bool = False,
    to_queue: str | None = None,
    **given: Any,
) -> None:
    admin = current_admin()
    _explain_masked_search(admin, given, reveal=reveal)
    found, named = _choose(admin, ids, given, skipped_reasons, reveal=reveal)
    found = found[:limit]
    check_size(len(found))
    if len(found) > 1 and not (named or as_json):
        _write_errors(admin.letters.distinct_errors(found), len(found))
    conflicts = _conflicts(admin, found) if skipped_reasons and named and not yes else 0
    if conflicts:
        which = pluralize(conflicts, "job")
        click.echo(f"{which} would run in addition to the first job with the same ID.", err=True)
    if verb == "replay":
        _describe_replay(admin, found, to_queue)
    if to_queue and not (found or ids or given["status"]):
        click.echo("To move jobs that were already replayed and still wait, add --status replayed.", err=True)
    if not found:
        if as_json:
            _write_json_results([], {}, dry_run=dry_run)
        else:
            write_line(_nothing_matches(admin, given["task"]))
        exit_with(NO_MATCH)
    if verb == "replay" and not rerun_finished:
        admin.letters.reject_finished(found)
    what = pluralize(len(found), "dead letter")
    if expect not in (None, len(found)):
        fail(f"--expect {expect}, but {what} matched. Nothing was done.")
    seen = {}
    if expect is None and not ((named and not conflicts) or yes or dry_run):
        seen = dict(admin.letters.select_pending(Filter(ids=tuple(found)), len(found)))  # the prompt may wait for long
        confirm(verb, what, len(found))
    success = PARTIAL if _describe_unsearched() else OK
    if paced is not None and not dry_run:
        code = replay_paced(admin, found, seen, paced, as_json, rerun_finished=rerun_finished, no_effect=no_effect)
        exit_with(code or success)
    done: _Done = []

    def progress(dead_letter_id: int, what: Result | Exception) -> None:
        done.append((dead_letter_id, what))
        if len(found) > 1:
            show_progress(len(done), len(found))

    counts = action(admin.review, found, reason=note, seen=seen, progress=progress, dry_run=dry_run)
    if as_json:
        _write_json_results(done, {} if dry_run else counts, dry_run=dry_run)
    elif dry_run:
        _write_dry_run(verb, done)
    else:
        _write_results(done, counts)
    exit_with(_exit_code([what for _, what in done]) or success)


def _describe_replay(admin: Admin, ids: list[int], to_queue: str | None) -> None:
    """Name the queues of a replay and its risks on stderr, before anything is confirmed."""
    queues = admin.letters.find_queues(ids, to_queue)
    if queues.summary:
        click.echo(queues.summary, err=True)
    for warning in filter(None, (queues.warning, admin.letters.get_replay_warning(ids))):
        click.echo(f"Warning: {warning}", err=True)


def _write_errors(groups: list[ErrorGroup], total: int) -> None:
    """List the distinct errors that a filter matches on stderr, before anything is confirmed."""
    for group in groups:
        error = one_line(f"{group.task}: {short_type(group.error_type)}: {group.message}", width() - 9)
        click.echo(f"{group.count:>7}  {error}", err=True)
    if others := total - sum(group.count for group in groups):
        click.echo(f"{others:>7}  other errors", err=True)


def _filter(given: dict[str, Any], ids: tuple[int, ...] = ()) -> Filter:
    """Build a filter. The status defaults to pending, or to any if `ids` are given."""
    status = read_status(given["status"] or ("all" if ids else "pending_review"))
    chosen: dict[str, Any] = given | {"status": status, "arguments": given["arguments"] or ()}
    return Filter(ids=ids, **chosen)


def _search(admin: Admin, which: Filter, *, reveal: bool) -> Filter:
    """Resolve --argument and --error. Name the dead letters that could not be searched on stderr."""
    which = admin.letters.search_arguments(which, reveal=reveal)
    if ids := sorted({letter_id for each in which.arguments for letter_id in each.unsearched}):
        click.get_current_context().meta[_UNSEARCHED] = ids
        shown = ", ".join(map(str, ids[:MAX_ERRORS_SHOWN]))
        if len(ids) > MAX_ERRORS_SHOWN:
            shown += " and more (--json has them all)"
        click.echo(
            f"--argument could not search {pluralize(len(ids), 'dead letter')}: {shown}. Their messages cannot be "
            "read here, or the app no longer has the task that names their arguments. Select them by ID or --task.",
            err=True,
        )
    return admin.letters.search_errors(which, reveal=reveal)


def _describe_unsearched() -> dict[str, list[int]]:
    """Return the JSON key `unsearched`, if --argument has left out any dead letters."""
    ids = click.get_current_context().meta.get(_UNSEARCHED)
    return {"unsearched": ids} if ids else {}


def _choose(
    admin: Admin, ids: tuple[int, ...], given: dict[str, Any], skipped_reasons: tuple[Reason, ...], *, reveal: bool
) -> tuple[list[int], bool]:
    """Return the selected IDs, and whether all were given explicitly.

    Reasons in `skipped_reasons` are skipped unless selected by ID or reason. Raises UsageError without IDs or filters.
    """
    if all(value is None for value in given.values()):
        if not ids:
            all_open = rerun_command("--status", "pending_review")
            raise click.UsageError(f"Specify IDs or filters. For all pending dead letters: {all_open}")
        return list(dict.fromkeys(ids)), True
    which = _search(admin, _filter(given, ids), reveal=reveal)
    found = admin.letters.matching_ids(which, reveal=reveal)
    if not found:
        arguments = click.get_current_context().meta.get(_TYPED_ARGUMENTS, ())
        check_unmatched(which.job_id, which.task, which.tenant, which.fingerprint, given["error"], *arguments)
    report_unmatched(sorted({*ids} - {*found}))
    if not skipped_reasons or ids or which.reason in skipped_reasons:
        return found, False
    kept = admin.letters.matching_ids(replace(which, without=skipped_reasons), reveal=reveal)
    if left := len(found) - len(kept):
        what = f"{pluralize(left, 'dead letter')} skipped: {', '.join(skipped_reasons)}"
        click.echo(f"{what} must be selected by ID or with --reason", err=True)
    return kept, False


def _conflicts(admin: Admin, ids: list[int]) -> int:
    """Count the ID conflicts among these dead letters."""
    return len(admin.letters.matching_ids(Filter(ids=tuple(ids), reason=Reason.conflict, unresolved=True)))


#: The summary line for each result.
_SUMMARIES = {
    "replayed": "replayed: {sender} {jobs}",
    "discarded": "discarded: {jobs} will not run",
    "resolved": "resolved, nothing sent: {jobs} had already succeeded",
    "refused": "refused, unchanged",
    "failed": "failed, unchanged",
}


def _write_json_results(done: _Done, counts: dict[str, int], *, dry_run: bool) -> None:
    results = [{"dead_letter_id": dead_letter_id, **_result(what)} for dead_letter_id, what in done]
    write_json({"matched": len(done), "dry_run": dry_run, **counts, "results": results} | _describe_unsearched())


def _write_dry_run(verb: str, done: _Done) -> None:
    _write_failures(done)
    changed = [str(dead_letter_id) for dead_letter_id, what in done if what in (Result.replayed, Result.discarded)]
    resolved = [str(dead_letter_id) for dead_letter_id, what in done if what is Result.resolved]
    outcomes = [
        f"would {action} {pluralize(len(ids), 'dead letter')}: {', '.join(ids)}"
        for action, ids in ((verb, changed), ("resolve", resolved))
        if ids
    ]
    write_line("; ".join([*outcomes, "nothing was done"]))


def _write_failures(done: _Done) -> None:
    errors = [(dead_letter_id, _result(what)) for dead_letter_id, what in done if isinstance(what, Exception)]
    for dead_letter_id, error in errors[:MAX_ERRORS_SHOWN]:
        # A rejection already names its dead letter.
        which = "" if error["result"] == "refused" else f"dead letter {dead_letter_id}: "
        click.echo(escape(f"{error['result']}: {which}{error['error']}"), err=True)
    if len(errors) > MAX_ERRORS_SHOWN:
        click.echo(f"… and {len(errors) - MAX_ERRORS_SHOWN} more; --json has them all", err=True)


def _write_results(done: _Done, counts: dict[str, int]) -> None:
    """Print each failure, then a total per result."""
    _write_failures(done)
    sender = "workers will run" if is_postgresql(current_harness().app.conf) else "the relay will publish"
    for kind, count in counts.items():
        if count:
            what = _SUMMARIES[kind].format(sender=sender, jobs=pluralize(count, "job"))
            write_line(f"{pluralize(count, 'dead letter')} {what}")


def _result(what: Result | Exception) -> dict[str, str]:
    """Describe one result or error."""
    if isinstance(what, Result):
        return {"result": what}
    if isinstance(what, Refused):
        return {"result": "refused", "error": str(what)}
    return {"result": "failed", "error": f"{type(what).__name__}: {what}"}


def _exit_code(results: list[Result | Exception]) -> int:
    if all(isinstance(what, NoSuchDeadLetter) for what in results):
        return NO_MATCH
    errors = sum(isinstance(what, Exception) for what in results)
    if not errors:
        return OK
    return FAILED if errors == len(results) else PARTIAL


@click.command(epilog=EXIT_CODES)
@actor_option
@json_option
def prune(as_json: bool) -> None:
    """Delete expired fences and closed dead letters.

    Fences expire after harness_processed_ttl or the job's remember=, unless the job is waiting or has an open dead
    letter. Closed dead letters expire after harness_dead_letters_ttl. This also runs every harness_prune_every seconds.
    Failed batches are logged and skipped (exit code 4).
    """
    counts = current_admin(import_tasks=False).maintenance.prune()
    if as_json:
        write_json(counts)
    else:
        failed = f"; {pluralize(counts['failed'], 'part')} failed, see the log" if counts["failed"] else ""
        fences = pluralize(counts["fences"], "fence")
        letters = pluralize(counts["dead_letters"], "dead letter")
        write_line(f"deleted {fences} and {letters}{failed}")
    exit_with(PARTIAL if counts["failed"] else OK)


@click.command("replay-sweep", epilog=EXIT_CODES)
@actor_option
@json_option
def replay_sweep(as_json: bool) -> None:
    """Replay the dead letters that can_replay allows.

    Those past max_age or max_replays are left for an operator instead. This also runs every harness_replay_every
    seconds. Exit code 4 means that a can_replay function raised.
    """
    counts = current_admin(import_tasks=False).maintenance.sweep()
    if as_json:
        write_json(counts)
    else:
        write_line(", ".join(f"{name.replace('_', ' ')} {count}" for name, count in counts.items()))
    exit_with(PARTIAL if counts["failed"] else OK)

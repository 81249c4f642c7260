"""The `job` and `attachment` commands."""

from __future__ import annotations  # a dataclass would evaluate its fields' lazy types

import hashlib
import json
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import IO, Any, NamedTuple

import click
from celery import Celery
from kombu.exceptions import OperationalError
lazy from pydantic import TypeAdapter

from harness.core.durations import format_duration
from harness.core.quoting import escape, quote_positional
from harness.core.text import masked, short_type
from harness.failures.failure import Kind
from harness.failures.failure_records import PartialFailure
from harness.failures.reasons import is_tracked
from harness.ops.cli.options import actor_option, json_option, reject_options, reveal_option
from harness.ops.cli.output import INDENT, echo, format_time, one_line, pluralize, width, write_json, write_line
from harness.ops.cli.terminal import (
    EXIT_CODES,
    NO_MATCH,
    OK,
    current_admin,
    current_harness,
    exit_with,
    fail,
    may_read_payloads,
)
from harness.outcomes.state import TIMED, Wait
from harness.runtime import Runtime
lazy from harness.ops.admin import Admin
lazy from harness.ops.cli.jobs.inbox import due, format_due, list_waiting
lazy from harness.ops.cli.jobs.runs import run_json, write_runs
lazy from harness.ops.cli.letters.show import build_advice, command, dead_letter_json, waiting_json, write_waiting
lazy from harness.ops.errors import NotFound, WorkflowId
lazy from harness.ops.jobs.remote import SILENCE
lazy from harness.ops.jobs.running import RunningJob
lazy from harness.ops.jobs.runs import NO_RECORD, RunRecord
lazy from harness.ops.jobs.timeline import REPLAY_SUCCEEDED, HistoryState, JobHistory
lazy from harness.ops.jobs.unfinished import UnfinishedTask
lazy from harness.ops.records import JobLife
lazy from harness.store.waiting import JobFilter
lazy from harness.worker.reporting.queues import QueueSearch

_CODES = "Exit codes: 0 success; 1 error; 2 usage error; 3 unknown job."
#: Seconds to wait for workers' replies.
REPLY_TIMEOUT = 0.3
_DOING = {"active": "running", "reserved": "waits for a free process", "scheduled": "waits for its eta"}


class _WorkerAnswers(NamedTuple):
    """The state of an ID in each worker, and the names of those tasks."""

    by_worker: dict[str, str]
    task_names: set[str | None]


@dataclass(frozen=True, slots=True)
class _Findings:
    """All that is known about an ID.

    Attributes:
        stored: The jobs and tasks that have a fence, an inbox row or a dead letter.
        inbox_rows: By consumer, like `results`.
        tasks: Every task with the ID, as the console and the HTTP API show it.
    """

    job_id: str
    stored: list[JobHistory]
    inbox_rows: dict[str, dict[str, Any]]
    results: dict[str, Any]
    answers: _WorkerAnswers
    tasks: list[JobLife]

    @property
    def running(self) -> list[RunningJob]:
        return [task.running for task in self.tasks if task.running]

    @property
    def unfinished(self) -> list[UnfinishedTask]:
        return [task.unfinished for task in self.tasks if task.unfinished]

    @property
    def recorded_runs(self) -> list[RunRecord]:
        return [run for task in self.tasks for run in task.runs]


@click.command(epilog=_CODES)
@click.argument("job_id")
@click.option(
    "--full", is_flag=True, help="Include a waiting job's arguments, tracebacks and message, or a whole result."
)
@click.option("--stack", is_flag=True, help="Show only the Python stack of a running job or plain task.")
@json_option
@reveal_option
@actor_option
def job(job_id: str, full: bool, stack: bool, reveal: bool, as_json: bool) -> None:
    """Show a job's state and history.

    JOB_ID is the Celery task ID. If several tasks have used it, all are shown. With harness_history, the recorded
    runs follow, also for a tracked task.
    """
    admin = current_admin()
    if stack:
        reject_options("--full", "--reveal", why="with --stack")
        _show_stacks(admin, job_id, as_json)
        return
    payload = (full or as_json or reveal) and may_read_payloads(admin, reveal=reveal)
    findings = _gather(admin, job_id, payload=payload, reveal=reveal)
    if as_json:
        entries = _build_entries(findings, payload)
        write_json(entries)
        exit_with(OK if entries else NO_MATCH)
    _write_states(admin, findings, full and payload)
    _write_progress(findings)
    for note in (note for task in findings.tasks for note in task.notes):
        write_line(note)
    if findings.recorded_runs:
        write_line()
        write_runs(findings.recorded_runs[::-1])


def _gather(admin: Admin, job_id: str, *, payload: bool, reveal: bool) -> _Findings:
    stored = admin.jobs.records(job_id, payload=payload, reveal=reveal)
    inbox_rows = {row["consumer"]: row for row in list_waiting(JobFilter(job_ids=(job_id,)))}
    may_be_in_worker = not stored or any(each.state is HistoryState.sent or _lacks_worker(each) for each in stored)
    answers = _ask_workers(admin, job_id) if may_be_in_worker else _WorkerAnswers({}, set())
    tasks = admin.tasks.complete(job_id, admin.tasks.read_stored(job_id, payload=False), payload=payload, thorough=True)
    is_done = any(each.state is HistoryState.done for each in stored)
    results = admin.jobs.results(job_id, reveal=reveal) if is_done and not admin.is_read_only() else {}
    return _Findings(job_id, stored, inbox_rows, results, answers, tasks)


def _ask_workers(admin: Admin, job_id: str) -> _WorkerAnswers:
    # A busy solo worker does not answer, but it may hold a lease.
    by_worker = {run.worker: "running" for run in admin.running.find(job_id=job_id) if run.is_leased}
    replies = _find_workers(admin.harness.app, job_id)
    by_worker |= {worker: _DOING.get(state, "held") for worker, (state, _) in replies.items()}
    return _WorkerAnswers(by_worker, {request.get("name") for _, request in replies.values()})


def _build_entries(findings: _Findings, payload: bool) -> list[dict[str, Any]]:
    """Return the JSON output, which has an entry for each task with the ID."""
    by_worker = findings.answers.by_worker
    entries = [
        _json(each, findings.inbox_rows.get(each.consumer), by_worker, payload)
        | {"result": findings.results.get(each.consumer)}
        for each in findings.stored
    ]
    return _add_tasks(entries or _unknown_json(by_worker), findings.tasks)


def _write_states(admin: Admin, findings: _Findings, full: bool) -> None:
    """Print where each task with the ID is now, or else the best that is known of it."""
    job_id = findings.job_id
    running = [task for task in findings.unfinished if task.state == "running" and not task.last_reported_at]
    names = {task.task for task in running} | findings.answers.task_names
    # A job's retry has a record. A plain task's has none.
    if not findings.stored and not names.isdisjoint(admin.harness.jobs()):
        by_worker = findings.answers.by_worker | {task.worker: "running" for task in running if task.worker}
        for worker, doing in by_worker.items():
            write_line(f"{job_id}: {doing} on {worker} (first attempt)")
        return
    in_inbox = {each.task for each in findings.stored if each.row}
    for task in findings.unfinished:
        if task.task not in in_inbox or task.last_reported_at:
            write_line(f"{task.task} {job_id}: {_describe_unfinished(task)}")
    if findings.stored:
        _write_stored(admin, findings, full)
    elif not findings.unfinished:
        _write_last_known(admin, findings)


def _write_stored(admin: Admin, findings: _Findings, full: bool) -> None:
    last_runs = {task.consumer: task.runs[0] for task in findings.tasks if task.state is HistoryState.recorded}
    for each in findings.stored:
        if run := last_runs.get(each.consumer):
            write_line(_describe_last_run(findings.job_id, run))
        inbox_row = findings.inbox_rows.get(each.consumer)
        _write(each, inbox_row, findings.answers.by_worker, full, findings.results.get(each.consumer))
    for letter_id, status in admin.jobs.conflicts(findings.job_id):
        then = "" if status == "pending_review" else f", {status}"
        echo(f"\nA message with this ID and different arguments is dead letter {letter_id}{then}:")
        write_line(command(f"show {letter_id}"))


def _write_last_known(admin: Admin, findings: _Findings) -> None:
    """Print what is known of an ID that has no stored rows, and that no report or queue lists. Exit if nothing is."""
    job_id = findings.job_id
    if findings.answers.by_worker:
        for worker, doing in findings.answers.by_worker.items():
            write_line(f"{job_id}: {doing} on {worker}")
    elif findings.recorded_runs:
        write_line(_describe_last_run(job_id, findings.recorded_runs[0]))
    elif findings.running:
        write_line(f"{findings.running[0].task} {job_id}: running on {findings.running[0].worker}")
    elif ended := next((task for task in findings.tasks if task.state is HistoryState.terminated), None):
        write_line(f"{ended.task} {job_id}: {ended.steps[-1]}, at {format_time(ended.since)}")
    else:
        try:
            admin.tasks.reject_workflow(job_id)
        except WorkflowId as error:
            fail(escape(str(error)), NO_MATCH)
        _report_unknown(admin.harness, job_id, admin.system.search_queues(job_id))


def _write_progress(findings: _Findings) -> None:
    for done, total, message in (run.progress for run in findings.running if run.progress):
        write_line(f"progress: {done:.15g}{f' of {total:.15g}' if total else ''} {message}".rstrip())


def _describe_last_run(job_id: str, run: RunRecord) -> str:
    return f"{run.task} {job_id}: the last recorded run ended as {run.outcome} at {format_time(run.finished_at)}"


def _describe_unfinished(task: UnfinishedTask) -> str:
    if task.last_reported_at:
        when = f" at {format_time(task.last_reported_at)}"
    elif task.state == "running":
        when = f", since {format_time(task.since)}" if task.since else ""
    else:
        when = f", due at {format_time(task.eta)}" if task.eta else ""
    return task.place + when + (f" (attempt {task.attempt})" if (task.attempt or 1) > 1 else "")


def _add_tasks(known: list[dict[str, Any]], tasks: list[JobLife]) -> list[dict[str, Any]]:
    """Give each task's entry the `status`, `unfinished` and `runs` of the HTTP API, and add the missing entries."""
    for life in tasks:
        entry = next((each for each in known if each.get("consumer") == life.consumer or "task" not in each), None)
        if entry is None:
            entry = {"state": life.state, "held_by": {}}
            known.append(entry)
        task = life.unfinished
        shown = task and TypeAdapter(UnfinishedTask).dump_python(task)
        entry |= {"job_id": life.job_id, "task": life.task, "status": life.status, "unfinished": shown}
        if entry["state"] == HistoryState.withdrawn:
            entry["state"] = life.state
        if life.notes:
            entry["notes"] = life.notes
        if life.runs:
            entry["runs"] = [run_json(run) for run in life.runs]
        if task and life.state is HistoryState.queued:
            entry |= {"queue": task.queue, "ahead": task.ahead}
    return known


def _show_stacks(admin: Admin, job_id: str, as_json: bool) -> None:
    try:
        runs = admin.running.read_stacks(job_id, anywhere=True)
    except NotFound:
        fail(f"No worker reports that it is running {escape(job_id)}. {SILENCE}", NO_MATCH)
    if as_json:
        write_json([asdict(run) | {"frames": [frame._asdict() for frame in run.frames]} for run in runs])
    for run in runs:
        if not run.frames:
            fail(f"{escape(run.task)} is running on {escape(run.worker)}, but its process did not report a stack.")
        if not as_json:
            write_line(f"{run.task} {job_id} on {run.worker} (most recent call last):")
            for frame in run.frames:
                write_line(f"  {frame}")


def _write(
    job: JobHistory, inbox_row: dict[str, Any] | None, by_worker: dict[str, str], full: bool, result: Any
) -> None:
    since = format_duration((datetime.now(UTC) - job.since).total_seconds())
    write_line(f"{job.task} {job.job_id}: {_describe_state(job, inbox_row, by_worker)}")
    write_line(f"  since {format_time(job.since)}, {since} ago")
    if (holder := _get_holder(job)) is not None:
        write_line(f"  held by job {holder}")
    if result is not None:
        text = json.dumps(result, ensure_ascii=False)
        write_line(f"  result: {text if full else one_line(text, 200)}")
    letter = job.dead_letter
    if job.state is HistoryState.dead and letter is not None:
        write_line("  To see its arguments and traceback:")
        for details in [command(f"show {letter.id}"), *build_advice(letter, None, False)]:
            write_line(f"  {details}")
    elif job.state is HistoryState.waiting and job.current.wait in TIMED:
        echo(f"  To run it now:\n  {INDENT}celery -A yourapp harness inbox now {quote_positional(job.job_id)}")
    write_line()
    for step in job.steps:
        write_line(f"{INDENT}{format_time(step.at)}  {one_line(str(step), max(width() - 32, 40))}")
    if full and job.row is not None and inbox_row is not None:
        write_line()
        write_waiting(job.row, inbox_row, due(inbox_row))
    elif full and letter is not None:
        echo("\nfull details:\n" + command(f"show {letter.id} --full"))


def _lacks_worker(job: JobHistory) -> bool:
    return job.state is HistoryState.claimed and job.current.is_running and job.current.worker is None


def _get_holder(job: JobHistory) -> str | None:
    """Return the ID of the job that has the lock, slot or unique key that this one waits for."""
    return job.current.blocker.name if job.current.blocker and job.current.wait is Wait.lease else None


def _describe_state(job: JobHistory, inbox_row: dict[str, Any] | None, by_worker: dict[str, str]) -> str:
    is_non_atomic = not current_harness().is_atomic(job.task)
    if job.merged is not None:
        return str(job.merged) if job.merged.skipped else f"{job.merged} ({job.state})"
    if job.completed_at:
        return "completed"
    match job.state:
        case HistoryState.withdrawn if job.dead_letter is not None:
            return f"dead letter {job.dead_letter.id} was withdrawn"
        case HistoryState.done if is_tracked(job.consumer):
            return REPLAY_SUCCEEDED if job.is_confirmed else "replay published"
        case HistoryState.claimed:
            doing = "running outside a transaction" if is_non_atomic else "running an external call"
            worker = job.current.worker or next(iter(by_worker), None)
            running = f"{doing} on {worker}" if worker else doing
            return running if job.current.is_running else f"was {doing}; its claim has expired"
        case HistoryState.sent | HistoryState.running if job.current.worker is not None:
            return f"running on {job.current.worker}"
        case HistoryState.sent:
            where = next(iter(by_worker.items()), None)
            return f"{where[1]} on {where[0]}" if where else "sent; queued in the broker, or just received by a worker"
        case HistoryState.waiting if inbox_row is not None and job.row is not None:
            return _describe_wait(inbox_row, job.row.failures[-1] if job.row.failures else {})
        case HistoryState.dead if job.dead_letter is not None:
            letter = job.dead_letter
            error = one_line(f"{short_type(letter.error_type)}: {letter.error_message}", 200)
            return f"dead letter {letter.id}, {letter.reason}: {error}"
        case HistoryState.dead:
            return "will not run: it expired, or its dead letter was pruned"
        case HistoryState.discarded if job.dead_letter is not None:
            return f"will not run: dead letter {job.dead_letter.id} was discarded: {job.dead_letter.discard_reason}"
    return str(job.state)


def _describe_wait(inbox_row: dict[str, Any], last: PartialFailure) -> str:
    when = format_due(inbox_row["due_in"])
    if inbox_row["kind"] == Wait.broker:
        return f"cannot be published, next try {when}; relay error: {inbox_row['relay_error']}"
    if inbox_row["waits_for"]:
        return str(inbox_row["waits_for"]) if inbox_row["lease"] else f"waiting: {inbox_row['waits_for']}"
    if last.get("kind") == Kind.not_ready:
        return f"not ready yet: {one_line(str(inbox_row['error_message']), 200)}; next check {when}"
    return f"attempt {inbox_row['attempts'] + 1} is due {when}"


def _json(
    job: JobHistory, inbox_row: dict[str, Any] | None, by_worker: dict[str, str], payload: bool
) -> dict[str, Any]:
    waiting = (
        waiting_json(job.row, inbox_row) if payload and job.row is not None and inbox_row is not None else inbox_row
    )
    running_on = {job.current.worker: "running"} if job.current.worker else {}
    return {
        "job_id": job.job_id,
        "task": job.task,
        "consumer": job.consumer,
        "state": job.state,
        "since": job.since,
        "held_by": running_on | by_worker if job.state is HistoryState.sent else {},
        "worker": job.current.worker or (next(iter(by_worker), None) if _lacks_worker(job) else None),
        "holder": _get_holder(job),
        "dead_letter": job.dead_letter and dead_letter_json(job.dead_letter, brief=True),
        "waiting": waiting,
        "merged_into": job.merged.survivor if job.merged and not job.merged.skipped else None,
        "skipped": bool(job.merged and job.merged.skipped),
        "life": [{"at": step.at, "what": str(step)} for step in job.steps],
    }


# -- unknown jobs ------------------------------------------------------------------------------------------------------


def _find_workers(app: Celery, job_id: str) -> dict[str, tuple[str, dict[str, Any]]]:
    """Return Celery's state and request from each worker that holds the ID. Empty if the broker is unavailable."""
    try:
        answers = app.control.inspect(timeout=REPLY_TIMEOUT).query_task(job_id) or {}
    except OperationalError, OSError:
        return {}
    return {node: known[job_id] for node, known in answers.items() if job_id in (known or {})}


def _unknown_json(by_worker: dict[str, str]) -> list[dict[str, Any]]:
    released = {node: "at work" if what == "running" else what for node, what in by_worker.items()}
    return [{"state": "held", "held_by": released}] if by_worker else []


def _report_unknown(harness: Runtime, job_id: str, search: QueueSearch) -> None:
    own = [job.remember for job in harness.jobs().values() if job.remember]
    details = ", ".join(
        f"{each.name}: {'unknown' if each.depth is None else pluralize(each.depth, 'message')}"
        for each in search.queues
    )
    why = why_unknown(search.unread, details, format_duration(min([harness.settings.processed_ttl, *own])))
    if harness.settings.history:
        why = f"{why} {NO_RECORD}"
    service = harness.settings.service
    fail(f"Service {service!r} has no record of job {escape(job_id)}, and no worker reports it. {why}", NO_MATCH)


def why_unknown(count: int | None, details: str, remembered: str) -> str:
    """Explain why a job is unknown. `count` is the number of queued messages that were not searched, if known."""
    rest = (
        "it may be a tracked task, whose success only harness_history records, or another plain task. Or it is a job "
        f"that was never sent, or completed more than {remembered} ago. Only a job is deduplicated when it is sent "
        "again under the same ID."
    )
    if count == 0:
        return (
            f"It is not in the queues that this app knows ({details}). It may be in another queue, or with a worker "
            f"that is busy or has just died. Otherwise {rest}"
        )
    return f"{'Most likely' if count else 'Perhaps'} it is still queued ({details}). Otherwise {rest}"


@click.command(epilog=EXIT_CODES)
@click.argument("url")
@click.option("--output", type=click.File("wb"), default="-", help="A file to write to.  [default: standard output]")
@actor_option
def attachment(url: str, output: IO[bytes]) -> None:
    """Download an attached argument.

    URL is in the job's arguments, next to `harness_attached`. The content's SHA-256 is printed on standard error for
    comparison. The read is audited.
    """
    current_admin().audit_log.record_download("attachments", [masked(url)])
    digest = hashlib.sha256()
    size = 0
    with current_harness().attachments.open(url) as file:
        while part := file.read(1 << 20):
            digest.update(part)
            size += len(part)
            output.write(part)
    click.echo(f"{size} bytes, sha256 {digest.hexdigest()}", err=True)

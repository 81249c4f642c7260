"""The `status` and `cancel` commands."""

from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

import click

from harness.core.durations import format_duration, format_seconds
from harness.core.quoting import escape
from harness.core.text import format_rate, format_share
from harness.ops.cli.options import actor_option, json_option
from harness.ops.cli.output import format_time, job_command, write_entries, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, NO_MATCH, OK, PARTIAL, current_admin, exit_with, fail
from harness.outcomes.state import STATES
from harness.outcomes.status import Cancellation
lazy from harness.ops.errors import NotFound
lazy from harness.ops.jobs.running import RunningJob
lazy from harness.store.monitoring.run_counts import TaskStats
lazy from harness.store.waiting import MAX_COUNTED
lazy from harness.worker.reporting.queues import QueueState

_ANSWERS = {
    Cancellation.cancelled: "is cancelled: nothing after its last checkpoint will commit",
    Cancellation.requested: "was asked to stop, and may still finish",
    Cancellation.too_late: "had already finished",
    Cancellation.terminated: "was terminated",
}


@click.command(epilog="Exit codes: 0 success; 1 error; 2 usage error.")
@click.option("--limit", type=click.IntRange(1), default=20, show_default=True, help="Maximum running jobs and tasks.")
@json_option
def status(limit: int, as_json: bool) -> None:
    """Show queues, workers, and running and waiting jobs.

    Running jobs without a lease come from the workers' reports, which are a few seconds old and list up to 50 each.
    The figures per task cover the last hour. Waiting jobs are counted up to 10,000 of each kind: a `+`, or `capped`
    in JSON, marks the states that have more. The text includes what silent workers last reported. In JSON, only
    `with_silent` does.
    """
    admin = current_admin()
    workers = [worker for worker in admin.system.workers() if not worker.get("is_stopped")]
    running = admin.running.find(with_silent=True)
    waits = admin.jobs.count_waiting()
    queues = admin.system.queue_states(workers)
    tasks = admin.system.task_stats()[:limit]
    counts = {state: [waits[kind].jobs for kind in kinds if kind in waits] for state, kinds in STATES.items()}
    held = admin.unfinished.count_held(with_silent=True)
    unhealthy = [worker for worker in admin.fleet.find() if worker.is_unhealthy]
    if as_json:
        names = ("name", "busy", "concurrency", "seen_at")
        write_json(
            {
                "queues": [asdict(queue) for queue in queues],
                "workers": [{name: each[name] for name in names} | {"queues": [*each["queues"]]} for each in workers],
                "running": [asdict(job) for job in admin.running.find()[:limit]],
                "waiting": {state: sum(each) for state, each in counts.items()},
                "capped": [state for state, each in counts.items() if MAX_COUNTED in each],
                "in_workers": {state: count._asdict() for state, count in admin.unfinished.count_held().items()},
                "with_silent": {
                    "running": [asdict(job) for job in running[:limit]],
                    "in_workers": {state: count._asdict() for state, count in held.items()},
                },
                "unhealthy_workers": [asdict(worker) for worker in unhealthy],
                "tasks": [asdict(task) for task in tasks],
            }
        )
        return
    _write_table(
        ("queue", ">depth", ">latency", ">workers", "state"), [_queue(each) for each in queues], "no queue is known"
    )
    _write_table(("worker", ">busy", "queues"), [_worker(each) for each in workers], "no worker is reporting")
    shown = [_running(job) for job in running[:limit]]
    _write_table(("running", "task", "worker", ">for"), shown, "no job is known to be running")
    if tasks:
        write_task_stats(tasks)
        write_line()
    totals = (f"{sum(each)}{'+' * (MAX_COUNTED in each)} {state}" for state, each in counts.items())
    write_line(f"{len(running)} running; in the inbox: {', '.join(totals)}")
    in_workers = (f"{count} {state}" for state, count in held.items())
    write_line(f"waiting in workers: {', '.join(in_workers)}")
    for worker in unhealthy:
        write_line(f"{worker.name} is {worker.state}; last report at {format_time(worker.seen_at)}")


def write_task_stats(tasks: list[TaskStats]) -> None:
    """Print a table of the tasks' figures."""
    head = ("task", ">completed", ">per minute", ">retried or failed", ">duration")
    write_entries(head, ((_task(task), ()) for task in tasks))


def _write_table(head: tuple[str, ...], rows: list[tuple[str, ...]], nothing: str) -> None:
    if rows:
        write_entries(head, ((row, ()) for row in rows))
    else:
        write_line(nothing)
    write_line()


def _queue(queue: QueueState) -> tuple[str, ...]:
    depth = "unknown" if queue.depth is None else str(queue.depth)
    latency = "-" if queue.latency is None else format_duration(queue.latency)
    note = "paused" if queue.is_paused else "no worker" if queue.is_unattended else "-"
    return queue.name, depth, latency, str(queue.workers), note


def _worker(worker: dict[str, Any]) -> tuple[str, ...]:
    return worker["name"], f"{worker['busy']}/{worker['concurrency']}", ", ".join(worker["queues"])


def _running(job: RunningJob) -> tuple[str, ...]:
    age = format_duration((datetime.now(UTC) - job.started_at).total_seconds()) if job.started_at else "-"
    if job.last_reported_at:
        return str(job.job_id), job.task, f"last reported on {job.worker} at {format_time(job.last_reported_at)}", "-"
    return str(job.job_id), job.task, job.worker, age


def _task(stats: TaskStats) -> tuple[str, ...]:
    share = "-" if stats.failure_rate is None else format_share(stats.failure_rate)
    duration = "-" if stats.duration is None else format_seconds(stats.duration)
    return stats.task, str(stats.completed), format_rate(stats.per_minute), share, duration


@click.command(epilog=EXIT_CODES)
@click.argument("job_id")
@click.option("--note", required=True, help="The reason, for the audit log.")
@click.option("--task", help="The job's task. Required if several tasks use the ID.")
@click.option("--terminate", is_flag=True, help="End the process of a running job or plain task.")
@actor_option
@json_option
def cancel(job_id: str, note: str, task: str | None, terminate: bool, as_json: bool) -> None:
    """Cancel a waiting or running job.

    The result is `cancelled`, `requested` if the job may still finish, or `too_late` (exit code 4).

    With --terminate, the worker sends SIGTERM to the job's process, and SIGKILL five seconds later. The result is
    `terminated` once the job is a dead letter. This needs the prefork pool.

    A plain task can only be terminated. What it has done stays done, and it leaves no dead letter.
    """
    steering = current_admin().steering
    try:
        result = (steering.terminate if terminate else steering.stop)(job_id, note, task=task)
    except NotFound:
        what = "job or running task" if terminate else "job"
        fail(f"No {what} {escape(job_id)} is known. See: {job_command(job_id)}", NO_MATCH)
    if as_json:
        write_json({"job_id": job_id, "result": result})
    else:
        write_line(f"job {job_id} {_ANSWERS[result]}")
    exit_with(PARTIAL if result == Cancellation.too_late else OK)

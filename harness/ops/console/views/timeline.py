"""Lay out a workflow as a tree on a common time axis, and say where it waits."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from harness.ops.jobs.lookup import CONTINUED, KnownWorkflow
from harness.ops.jobs.runs import RunRecord
from harness.ops.jobs.unfinished import UnfinishedTask

#: Deeper tasks are not indented further.
MAX_DEPTH = 5
#: The narrowest bar, in percent of the axis, so that a short run stays visible.
MIN_WIDTH = 0.6
#: The status of a step that is known only from the message of an earlier one.
NOT_SEEN = "not seen yet"
#: The outcomes after which the later steps are not sent.
_STOPPED = ("failed", "revoked", "expired", "cancelled")


@dataclass(frozen=True, slots=True)
class Bar:
    """An attempt, and the positions of its wait, its start and its end in percent of the axis."""

    attempt: int | None
    outcome: str
    duration: float | None
    due: float
    start: float
    end: float


@dataclass(slots=True)
class TaskLine:
    """One task with its attempts, oldest first. `status` is its state if it is `unfinished`, or its last outcome."""

    job_id: str | None
    task: str
    parent_id: str | None
    status: str = NOT_SEEN
    bars: list[Bar] = field(default_factory=list)
    unfinished: UnfinishedTask | None = None
    depth: int = 0


@dataclass(frozen=True, slots=True)
class Timeline:
    """The lines, each task before those that it has sent. The axis is `seconds` long."""

    start: datetime
    seconds: float
    lines: list[TaskLine]

    @property
    def obstacles(self) -> list[TaskLine]:
        """The tasks that keep the workflow from finishing, or else the first step that has not been seen."""
        known = [line for line in self.lines if line.unfinished or line.status in (*_STOPPED, *CONTINUED)]
        return known or [line for line in self.lines if line.status == NOT_SEEN][:1]


def build_timeline(workflow: KnownWorkflow, now: datetime) -> Timeline:
    """Lay out a workflow that has at least one run or unfinished task."""
    start = min([*map(_get_due_time, workflow.runs), *(min(task.since or now, now) for task in workflow.unfinished)])
    end = now if workflow.unfinished else max(run.finished_at for run in workflow.runs)
    seconds = (end - start).total_seconds()

    def locate(at: datetime) -> float:
        return (100 - MIN_WIDTH) * (min(at, end) - start).total_seconds() / (seconds or 1)

    lines: dict[tuple[str | None, str], TaskLine] = {}

    def get_line(job_id: str | None, task: str, parent_id: str | None) -> TaskLine:
        return lines.setdefault((job_id, task), TaskLine(job_id, task, parent_id))

    runs = sorted(workflow.runs, key=lambda run: run.started_at or run.finished_at)
    for run in runs:
        begin = locate(run.started_at or run.finished_at)
        span = locate(_get_due_time(run)), begin, max(locate(run.finished_at), begin + MIN_WIDTH)
        line = get_line(run.job_id, run.task, run.parent_id)
        line.bars.append(Bar(run.attempt, run.outcome, run.duration, *span))
        line.status = run.outcome
    for task in workflow.unfinished:
        since = task.since or now
        is_running = task.state == "running"
        duration = max(0.0, (now - since).total_seconds()) if is_running and task.since else None
        line = get_line(task.job_id, task.task, task.parent_id)
        line.bars.append(
            Bar(task.attempt, task.state, duration, locate(since), locate(since if is_running else now), 100)
        )
        line.status = task.state
        line.unfinished = task
    senders: list[RunRecord | UnfinishedTask] = [*runs, *workflow.unfinished]
    for sender in reversed(senders):
        if lines[sender.job_id, sender.task].status != "ignored":  # `replace()` gives its steps to another task
            for job_id, name in sender.steps:
                get_line(job_id, name, sender.job_id)
    for key in lines.keys() & workflow.stopped.keys():
        lines[key].status = workflow.stopped[key]
    return Timeline(start, seconds, list(_walk(list(lines.values()))))


def _get_due_time(run: RunRecord) -> datetime:
    return (run.started_at or run.finished_at) - timedelta(seconds=run.wait or 0)


def _walk(lines: list[TaskLine]) -> Iterator[TaskLine]:
    """Yield tasks depth first. One whose parent has no record, or is part of a cycle, starts a tree of its own."""
    children = defaultdict(list)
    for index, line in enumerate(lines):
        children[line.parent_id].append(index)
    known = {line.job_id for line in lines} - {None}
    tops = sorted(range(len(lines)), key=lambda index: lines[index].parent_id in known)
    stack = [(index, 0) for index in reversed(tops)]
    seen = set()
    while stack:
        index, depth = stack.pop()
        if index in seen:
            continue
        seen.add(index)
        line = lines[index]
        line.depth = min(depth, MAX_DEPTH)
        yield line
        if line.job_id is not None:
            stack += [(child, depth + 1) for child in reversed(children[line.job_id])]

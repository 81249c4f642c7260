"""Lay out the runs of one root as a tree on a common time axis."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from harness.ops.jobs.runs import RunRecord

#: Deeper tasks are not indented further.
MAX_DEPTH = 5
#: The narrowest bar, in percent of the axis, so that a short run stays visible.
MIN_WIDTH = 0.6


@dataclass(frozen=True, slots=True)
class Bar:
    """A run, and the positions of its wait, its start and its end in percent of the axis."""

    run: RunRecord
    due: float
    start: float
    end: float


@dataclass(frozen=True, slots=True)
class TaskLine:
    """One task with its attempts, oldest first."""

    depth: int
    bars: list[Bar]

    @property
    def last(self) -> RunRecord:
        return self.bars[-1].run


@dataclass(frozen=True, slots=True)
class Timeline:
    """The lines, each task before those that it has sent. The axis is `seconds` long."""

    start: datetime
    seconds: float
    lines: list[TaskLine]


def build_timeline(runs: Sequence[RunRecord]) -> Timeline:
    """Lay out at least one run."""
    start = min(map(_get_due_time, runs))
    seconds = (max(run.finished_at for run in runs) - start).total_seconds()

    def locate(at: datetime) -> float:
        return (100 - MIN_WIDTH) * (at - start).total_seconds() / (seconds or 1)

    attempts: dict[tuple[str | None, str], list[Bar]] = defaultdict(list)
    for run in sorted(runs, key=lambda run: run.started_at or run.finished_at):
        begin = locate(run.started_at or run.finished_at)
        end = max(locate(run.finished_at), begin + MIN_WIDTH)
        attempts[run.job_id, run.task].append(Bar(run, locate(_get_due_time(run)), begin, end))
    return Timeline(start, seconds, list(_walk(list(attempts.values()))))


def _get_due_time(run: RunRecord) -> datetime:
    return (run.started_at or run.finished_at) - timedelta(seconds=run.wait or 0)


def _walk(tasks: list[list[Bar]]) -> Iterator[TaskLine]:
    """Yield tasks depth first. One whose parent has no record, or is part of a cycle, starts a tree of its own."""
    children = defaultdict(list)
    for index, bars in enumerate(tasks):
        children[bars[0].run.parent_id].append(index)
    known = {bars[0].run.job_id for bars in tasks} - {None}
    tops = sorted(range(len(tasks)), key=lambda index: tasks[index][0].run.parent_id in known)
    stack = [(index, 0) for index in reversed(tops)]
    seen = set()
    while stack:
        index, depth = stack.pop()
        if index in seen:
            continue
        seen.add(index)
        yield TaskLine(min(depth, MAX_DEPTH), tasks[index])
        if (job_id := tasks[index][0].run.job_id) is not None:
            stack += [(child, depth + 1) for child in reversed(children[job_id])]

"""Run the job under test once: send it, inject its fault and observe the result."""

import asyncio
import atexit
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from sqlalchemy import text

from harness.core.ids import uuid7
from harness.core.job_ids import normalize_id
from harness.testing.rehearsal.backlog import History
from harness.testing.rehearsal.journal import Called, Fetched, Fired, Settled, Started
from harness.testing.rehearsal.report import RehearsalError
from harness.testing.rehearsal.stage import PATIENCE, Stage
from harness.testing.rehearsal.steps import CurrentRun, FaultKind, Flag, PlannedFault, TaskForm
from harness.testing.rehearsal.watched import End, RehearsedJob

#: A lasting error ends after this many calls of the handler, if the job is still retrying.
MOST_LASTING_CALLS = 15
NEED_TWO_PROCESSES = (FaultKind.duplicate_during, FaultKind.overlap)
#: Maximum seconds for which the first run stays paused after a job's duplicate has started.
_JOB_OVERLAP = 0.3
_ANY_BLOCKED = text(
    "SELECT EXISTS (SELECT FROM pg_stat_activity "
    "WHERE datname = current_database() AND cardinality(pg_blocking_pids(pid)) > 0)"
)


@dataclass(frozen=True, slots=True)
class Raised:
    """Stands for the value of an `observe` that has raised an exception."""

    error: Exception

    def __repr__(self) -> str:
        return f"observe raised {self.error!r}"


def _take_snapshot(value: Any) -> Any:
    """Return an equal copy if there is one, because later runs may change the value, as with a mock's list of calls."""
    with suppress(Exception):  # not every object can be copied
        if (snapshot := deepcopy(value)) == value:
            return snapshot
    if isinstance(value, list):
        return [_take_snapshot(each) for each in value]
    if isinstance(value, dict):
        return {key: _take_snapshot(each) for key, each in value.items()}
    return tuple(map(_take_snapshot, value)) if type(value) is tuple else value


class RehearsedRun:
    """One sending of the job, with at most one fault.

    Attributes:
        job: The job under test.
        struck: The job that has got the fault: `job`, or one that was sent in this run.
        second: The second job of the same signature, if one was sent.
        value: The result of `observe` at the end.
        ending: How the jobs have ended, in words.
        sent: The number of IDs that were sent for each task, including its own.
        others: The events of each job but `job`.
    """

    ending: str
    value: Any
    value_before_replay: Any
    sent: Counter[str]
    others: list[History]

    def __init__(self, stage: Stage, signature: Any, observe: Callable[..., Any], fault: PlannedFault | None) -> None:
        self._stage = stage
        self._signature = signature
        self._observe = observe
        self._kind = fault.kind if fault else None
        self._sent_task = fault.sent_task if fault else ""
        self.has_arguments = bool(signature.args or signature.kwargs)
        job_id = str(normalize_id(signature.id) or uuid7())  # the application may have stored its own ID
        self.job = self.struck = RehearsedJob(stage, signature.task, job_id, None if self._sent_task else self._kind)
        if not self.job.is_new:
            raise RehearsalError(
                f"prepare() returned the job ID {job_id!r} twice, so the second run would be a duplicate. Derive "
                "the ID from the fresh data, or leave it out."
            )
        self._fault = replace(fault, run=self.job.plan.name) if fault else None
        self.job.plan.write(None if self._sent_task else self._fault)
        self.has_fired = False
        self.second: RehearsedJob | None = None

    def observe(self) -> Any:
        try:
            return _take_snapshot(call(self._observe, *self._signature.args, **self._signature.kwargs))
        except Exception as error:
            return Raised(error)

    def perform(self, overlap: float = 0.0) -> None:
        """Run the job to its end. A second job or a tracked duplicate gets `overlap` seconds to overtake it."""
        with self._running():
            self._stage.sender.send(self._signature, self.job.job_id)
            if not self._sent_task or self._find_struck_job():
                self._see_fault_through(overlap)

    def perform_twice(self) -> None:
        """Run the job to its end, and then its signature under a second ID."""
        with self._running():
            self._stage.sender.send(self._signature, self.job.job_id)
            self.job.settle(may_replay=False)
            self._send_second()

    @contextmanager
    def _running(self) -> Iterator[None]:
        """See the jobs that the block has sent to their end."""
        stage = self._stage
        try:
            with CurrentRun(self._fault, frozenset(stage.backlog.leftovers)).announced(stage.folder):
                yield
                self._finish()
        finally:
            self.job.plan.set(Flag.claimed)
            for job in self._list_jobs():
                job.plan.set(Flag.released)
                job.plan.set(Flag.abandoned)
        for job in self._list_jobs():
            job.clean_up(keeps_letters=self._is_undisturbed)
        stage.backlog.forget()

    @property
    def _is_undisturbed(self) -> bool:
        return self._kind is None and self.second is None

    @property
    def ends(self) -> set[End]:
        """The states in which the job, the struck job and any second job were left."""
        return {job.end for job in self._list_jobs()}

    def _list_jobs(self) -> list[RehearsedJob]:
        """Return the struck job first, because the others' ends wait for it."""
        return [*dict.fromkeys(filter(None, (self.struck, self.job, self.second)))]

    # Faults that need the test's help

    def _find_struck_job(self) -> bool:
        """Wait until the fault has struck a sent job. Return False if all jobs have ended without it."""
        stage = self._stage

        def find() -> list[Fired]:
            return [event for history in stage.backlog.list_histories() for event in history.select(Fired)]

        stage.wait(lambda: find() or stage.is_quiet())
        if not self.job.plan.set(Flag.claimed):  # no job may get the fault once nobody sees it through
            stage.wait(find)
        if fired := find():
            self.struck = RehearsedJob(stage, self._sent_task, fired[0].id, self._kind)
        return bool(fired)

    def _see_fault_through(self, overlap: float) -> None:
        stage = self._stage
        job = self.struck
        if self._kind is FaultKind.duplicate_after and stage.wait(job.has_ended) and stage.wait(stage.is_quiet):
            self._send_duplicate()
            self.has_fired = True
        elif self._kind in NEED_TWO_PROCESSES:
            stage.wait(lambda: job.history.count(Fired) or job.has_ended())
            overtake = self._overtake_with_second if self._kind is FaultKind.overlap else self._overtake_with_duplicate
            self.has_fired = bool(job.history.count(Fired)) and overtake(overlap)
        elif self._kind is FaultKind.lasting_error:
            stage.wait(lambda: job.has_ended() or job.history.count(Called) > MOST_LASTING_CALLS)
            job.was_cut_short = not job.has_ended()
        job.plan.set(Flag.released)

    def _send_duplicate(self) -> None:
        sender = self._stage.sender
        if self.struck is self.job:
            sender.send_again(self._signature, self.job.job_id)
        else:
            sender.publish(self._signature.app, self.struck.history.select(Fetched)[0].copy)

    def _overtake_with_duplicate(self, seconds: float) -> bool:
        """Send the duplicate while the first run waits, and let it get as far as it can. Return whether it did."""
        stage = self._stage
        history = self.struck.history
        received, called, settled = map(history.count, (Fetched, Called, Settled))
        self._send_duplicate()

        def has_ended() -> bool:
            return history.count(Settled) > settled

        def has_started() -> bool:
            return has_ended() or history.count(Called) > called or history.count(Started) > received

        def has_advanced() -> bool:
            # Another sent job may have taken the spare process, and wait for a lock of the first run.
            return has_started() or self._is_any_statement_blocked()

        if self.struck.form is not TaskForm.tracked:
            # The inbox drops a job that it already has, so there may be no second message.
            if stage.wait(lambda: history.count(Fetched) > received, _JOB_OVERLAP) and not stage.wait(has_advanced):
                return False
            stage.wait(lambda: has_ended() or self._is_any_statement_blocked(), _JOB_OVERLAP)
            return True
        if not stage.wait(has_advanced):
            return False
        stage.wait(lambda: has_ended() or self._is_any_statement_blocked(), seconds)
        return True

    def _overtake_with_second(self, seconds: float) -> bool:
        """Send a second job while the first waits, and let it get as far as it can. Return whether it did."""
        stage = self._stage
        second = self._send_second()
        history = second.history

        def has_stopped() -> bool:
            return bool(history.count(Settled)) or self._is_any_statement_blocked()

        if not stage.wait(lambda: history.count(Fetched), max(seconds, PATIENCE)):
            rows = second.read_rows()
            if rows is not None and not history.count(Fetched):
                return True  # the inbox holds it back, as for an ordering key or a limit
        if not stage.wait(lambda: history.count(Called) or has_stopped() or second.has_ended()):
            return False
        stage.wait(has_stopped, seconds)
        return True

    def _send_second(self) -> RehearsedJob:
        self.second = RehearsedJob(self._stage, self.job.task, str(uuid7()), None)
        self.second.plan.write(None)
        self._stage.sender.send(self._signature.clone().set(task_id=self.second.job_id), self.second.job_id)
        return self.second

    def _is_any_statement_blocked(self) -> bool:
        with self._stage.database.begin() as session:
            return bool(session.scalar(_ANY_BLOCKED))

    # The end

    def _finish(self) -> None:
        jobs = self._list_jobs()
        may_replay = not self._is_undisturbed
        for job in jobs:
            job.settle(may_replay=may_replay)
        self.value = self.value_before_replay = self.observe()
        for job in jobs:
            if may_replay and job.end is End.failed and job.replay():
                job.settle(may_replay=False)
                self.value = self.observe()
        if self._kind not in (FaultKind.duplicate_after, *NEED_TWO_PROCESSES):
            self.has_fired = bool(self.struck.history.count(Fired))
        for job in jobs:
            job.read_after_commit_letter()
        backlog = self._stage.backlog
        self.sent = backlog.count_sent()
        self.others = [history for history in backlog.list_histories() if history is not self.job.history]
        self.ending = self.struck.describe_ending()
        if self.second is not None and self.second.end is not End.done:
            self.ending += f". The second job {self.second.describe_ending()}"


def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function, and await its result if necessary."""
    result = function(*args, **kwargs)
    if not inspect.isawaitable(result):
        return result
    with ThreadPoolExecutor(1) as thread:  # an async test's own loop is running in this one
        return thread.submit(_get_loop().run_until_complete, _await(result)).result()


async def _await(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


@cache
def _get_loop() -> asyncio.AbstractEventLoop:
    """Return the one loop of all rehearsals, because an async engine's pooled connections belong to their loop."""
    loop = asyncio.new_event_loop()
    atexit.register(loop.close)
    return loop

"""Run the job under test once: send it, see its fault through, replay its dead letter and observe the result."""

import asyncio
import atexit
import inspect
import os
import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache
from typing import Any

from sqlalchemy import text

from harness.arguments.message import job_key
from harness.core.errors import Refused
from harness.core.ids import uuid7
from harness.core.job_ids import normalize_id
from harness.failures.failure import Reason
from harness.failures.reasons import AFTER_COMMIT
from harness.maintenance.replay import discard, replay
from harness.outcomes.outcome import Events
from harness.store.dead_letters import DeadLetter
from harness.testing.assertions import JobRows, job_rows
from harness.testing.rehearsal.backlog import Unfinished
from harness.testing.rehearsal.journal import Called, CallEnded, Fetched, Fired, Reached, RunEnded, Settled, Started
from harness.testing.rehearsal.report import RehearsalError, format_text
from harness.testing.rehearsal.stage import PATIENCE, Stage
from harness.testing.rehearsal.steps import FaultKind, FaultPlan, Flag, HandlerStep, PlannedFault, TaskForm
from harness.worker.reporting.runs import RunOutcome

#: A lasting error ends after this many calls of the handler, if the job is still retrying.
MOST_LASTING_CALLS = 15
#: Seconds for which the first run stays put after a job's duplicate has started, which only waits for the fence.
_JOB_OVERLAP = 0.3
_ACTOR = "rehearsal"
_NEED_TWO_PROCESSES = (FaultKind.duplicate_during, FaultKind.overlap)
_KILLS_AFTER_A_COMMIT = (FaultKind.kill_after_commit, FaultKind.kill_after_handler)
_ANY_BLOCKED = text(
    "SELECT EXISTS (SELECT FROM pg_stat_activity "
    "WHERE datname = current_database() AND cardinality(pg_blocking_pids(pid)) > 0)"
)


class End(Enum):
    """The state in which a run has left its job."""

    done = auto()
    #: It has an open dead letter, or is a tracked task that has failed without one.
    failed = auto()
    outcome_unknown = auto()
    not_ready = auto()
    stuck = auto()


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
        end: The state in which the job was left.
        ending: The same in words.
        value: The result of `observe` in that state.
        postponed: The work that the job has sent, and that had not ended by then.
        sent: The number of IDs that were sent for each task, including its own.
        second: The second job of the same signature, if one was sent.
    """

    end: End
    ending: str
    value: Any
    value_before_replay: Any
    postponed: list[Unfinished]
    sent: Counter[str]

    def __init__(self, stage: Stage, signature: Any, observe: Callable[..., Any], fault: PlannedFault | None) -> None:
        self._stage = stage
        self._signature = signature
        self._observe = observe
        self._kind = fault.kind if fault else None
        self.task: str = signature.task
        self.has_arguments = bool(signature.args or signature.kwargs)
        self.form = stage.backlog.worker.forms[self.task]
        self.job_id = str(normalize_id(signature.id) or uuid7())  # the application may have stored its own ID
        self._key = job_key(self.job_id, b"")
        self._plan = FaultPlan(stage.folder, self.task, self.job_id)
        if self._plan.exists() or stage.backlog.is_ignored(self._key):
            raise RehearsalError(
                f"prepare() returned the job ID {self.job_id!r} twice, so the second run would be a duplicate. Derive "
                "the ID from the fresh data, or leave it out."
            )
        self._plan.write(fault)
        self.history = stage.backlog.get_history(self._key)
        self.has_fired = False
        self.was_replayed = False
        self._was_cut_short = False
        self._letter: DeadLetter | None = None
        self._state = ""
        self._has_after_commit_letter = False
        self.second: RehearsedRun | None = None

    def observe(self) -> Any:
        try:
            return _take_snapshot(call(self._observe, *self._signature.args, **self._signature.kwargs))
        except Exception as error:
            return Raised(error)

    def perform(self, overlap: float = 0.0) -> None:
        """Run the job to its end. A second job or a tracked duplicate gets `overlap` seconds to overtake it."""
        with self._running():
            if self._kind in _NEED_TWO_PROCESSES:
                self._stage.set_spare_process(True)
            self._stage.sender.send(self._signature, self.job_id)
            self._see_fault_through(overlap)

    def perform_twice(self) -> None:
        """Run the job to its end, and then its signature under a second ID."""
        with self._running():
            self._stage.sender.send(self._signature, self.job_id)
            self._settle(may_replay=False)
            self._send_second()

    @contextmanager
    def _running(self) -> Iterator[None]:
        """See the jobs that the block has sent to their end."""
        try:
            yield
            self._finish()
        finally:
            for run in self._list_runs():
                run._plan.set(Flag.released)
                run._plan.set(Flag.abandoned)
        for run in self._list_runs():
            run._clean_up(keeps_letters=self._is_undisturbed)
        if self._kind in _NEED_TWO_PROCESSES:
            self._stage.set_spare_process(False)
        self._stage.backlog.forget()

    @property
    def _is_undisturbed(self) -> bool:
        return self._kind is None and self.second is None

    @property
    def ends(self) -> set[End]:
        """The states in which the job and any second job were left."""
        return {run.end for run in self._list_runs()}

    def _list_runs(self) -> list[RehearsedRun]:
        return [self] if self.second is None else [self, self.second]

    @property
    def steps(self) -> list[HandlerStep]:
        """The first pass at each position, in any call of the handler."""
        steps: dict[object, HandlerStep] = {}
        for event in self.history.select(Reached):
            steps.setdefault(event.step.position, event.step)
        return [*steps.values()]

    # Faults that need the test's help

    def _see_fault_through(self, overlap: float) -> None:
        stage = self._stage
        if self._kind is FaultKind.duplicate_after and stage.wait(self._has_ended) and stage.wait(stage.is_quiet):
            stage.sender.send_again(self._signature, self.job_id)
            self.has_fired = True
        elif self._kind in _NEED_TWO_PROCESSES:
            stage.wait(lambda: self.history.count(Fired) or self._has_ended())
            overtake = self._overtake_with_second if self._kind is FaultKind.overlap else self._overtake_with_duplicate
            self.has_fired = bool(self.history.count(Fired)) and overtake(overlap)
        elif self._kind is FaultKind.lasting_error:
            stage.wait(lambda: self._has_ended() or self.history.count(Called) > MOST_LASTING_CALLS)
            self._was_cut_short = not self._has_ended()
        self._plan.set(Flag.released)

    def _overtake_with_duplicate(self, seconds: float) -> bool:
        """Send the duplicate while the first run waits, and let it get as far as it can. Return whether it did."""
        stage = self._stage
        history = self.history
        received, called, settled = map(history.count, (Fetched, Called, Settled))
        stage.sender.send_again(self._signature, self.job_id)

        def has_ended() -> bool:
            return history.count(Settled) > settled

        def has_started() -> bool:
            return has_ended() or history.count(Called) > called or history.count(Started) > received

        if self.form is not TaskForm.tracked:
            # The inbox drops a job that it already has, so there may be no second message.
            if stage.wait(lambda: history.count(Fetched) > received, _JOB_OVERLAP) and not stage.wait(has_started):
                return False
            stage.wait(has_ended, _JOB_OVERLAP)
            return True
        if not stage.wait(has_started):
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
            rows = second._read_rows()
            if rows is not None and not history.count(Fetched):
                return True  # the inbox holds it back, as for an ordering key or a limit
        if not stage.wait(lambda: history.count(Called) or has_stopped() or second._has_ended()):
            return False
        stage.wait(has_stopped, seconds)
        return True

    def _send_second(self) -> RehearsedRun:
        signature = self._signature.clone().set(task_id=str(uuid7()))
        self.second = RehearsedRun(self._stage, signature, self._observe, None)
        self._stage.sender.send(signature, self.second.job_id)
        return self.second

    def _is_any_statement_blocked(self) -> bool:
        with self._stage.database.begin() as session:
            return bool(session.scalar(_ANY_BLOCKED))

    # The end

    def _has_ended(self) -> bool:
        if self._kind in _KILLS_AFTER_A_COMMIT:
            self._stage.expire_callback_claims(self._key)
        unfinished = [each for each in self._stage.list_unfinished() if each.id == self._key]
        consumed = self._stage.backlog.worker.queues
        if others := {each.queue for each in unfinished if each.queue is not None} - consumed:
            raise RehearsalError(
                f"{self.task} was sent to the queue {min(others)!r}, which the worker does not consume. Start the "
                f"worker with options={['-Q', ','.join(sorted(consumed | others))]}."
            )
        return not unfinished or self._stage.is_not_ready(self._key)

    def _finish(self) -> None:
        runs = self._list_runs()
        may_replay = not self._is_undisturbed
        for run in runs:
            run._settle(may_replay=may_replay)
        self.value = self.value_before_replay = self.observe()
        for run in runs:
            if may_replay and run.end is End.failed and run._replay():
                run._settle(may_replay=False)
                self.value = self.observe()
        if self._kind not in (FaultKind.duplicate_after, *_NEED_TWO_PROCESSES):
            self.has_fired = bool(self.history.count(Fired))
        self._has_after_commit_letter = self._find_open_letter(AFTER_COMMIT) is not None
        self.sent = self._stage.backlog.count_sent()
        self.ending = self._describe_ending()
        if self.second is not None and self.second.end is not End.done:
            self.ending += f". The second job {self.second._describe_ending()}"

    def _settle(self, *, may_replay: bool) -> None:
        """Wait for the job and for all that it has sent, and set `end`."""
        stage = self._stage
        has_ended = stage.wait(self._has_ended)
        rows = self._read_rows()
        self._state = str(rows or "")
        self._letter = rows.letter if rows and rows.letter and rows.letter.resolved_at is None else None
        self.end = self._classify() if has_ended else End.stuck
        if self.end is End.done or (self.end is End.failed and not may_replay and self._letter is None):
            self.end = self.end if stage.wait(stage.is_quiet) else End.stuck
        elif self.end is not End.stuck:  # a job that it has sent may be waiting for its dead letter
            stage.wait(stage.is_quiet, PATIENCE)
        self.postponed = [each for each in stage.list_unfinished() if each.id != self._key]

    def _classify(self) -> End:
        if self._stage.is_not_ready(self._key):
            return End.not_ready
        if self._letter is not None:
            return End.outcome_unknown if self._letter.reason is Reason.outcome_unknown else End.failed
        outcomes = [event.outcome for event in self.history.select(RunEnded)]
        return End.failed if outcomes[-1:] == [RunOutcome.failed] else End.done

    def _find_open_letter(self, suffix: str) -> DeadLetter | None:
        rows = self._read_rows(suffix)
        return rows.letter if rows and rows.letter and rows.letter.resolved_at is None else None

    def _read_rows(self, suffix: str = "") -> JobRows | None:
        stage = self._stage
        with stage.database.begin() as session:
            found = job_rows(session, stage.store.schema, stage.service, job_id=job_key(self.job_id + suffix, b""))
        return next((rows for rows in found if (each := rows.row or rows.letter) and each.task == self.task), None)

    def _replay(self) -> bool:
        stage = self._stage
        if self._letter is not None:
            with suppress(Refused):
                replay(
                    stage.database,
                    stage.store,
                    stage.service,
                    self._letter.id,
                    _ACTOR,
                    Events(),
                    "a rehearsal",
                    rerun_finished=True,
                    no_effect=True,
                )
                self.was_replayed = True
        return self.was_replayed

    def _clean_up(self, *, keeps_letters: bool) -> None:
        """End a job that still waits or hangs, and close its dead letter, so that neither holds up the next run."""
        stage = self._stage
        if self.end in (End.not_ready, End.stuck):
            self._kill_running_calls()
            stage.wait(lambda: all(each.id != self._key for each in stage.list_unfinished()), PATIENCE)
        if keeps_letters:
            return
        for letter in filter(None, map(self._find_open_letter, ("", AFTER_COMMIT))):
            with suppress(Refused):
                discard(stage.database, stage.store, stage.service, letter.id, _ACTOR, Events(), "The run is over.")

    def _kill_running_calls(self) -> None:
        self._stage.backlog.refresh()
        last = [event for event in self.history.events if isinstance(event, Called | CallEnded | RunEnded)][-1:]
        if self.end is End.stuck and last and isinstance(last[0], Called):
            with suppress(ProcessLookupError):
                os.kill(last[0].pid, signal.SIGKILL)

    # Words

    def _describe_ending(self) -> str:
        """Return how the job has ended, for the report."""
        errors = [event.error for event in self.history.select(RunEnded) if event.error]
        error = format_text(errors[-1]) if errors else self._state
        lifted = ", once the error was lifted" if self._was_cut_short else ""
        match self.end:
            case End.done if self._has_after_commit_letter:
                return "ended as done, with a dead letter for the work after its commit"
            case End.done if self.was_replayed:
                return "left a dead letter, and was done after its replay"
            case End.done:
                return f"ended as done, without a dead letter{lifted}"
            case End.failed if self.was_replayed:
                return f"left a dead letter, and failed again after its replay: {error}"
            case End.failed if self._letter is not None:
                return f"left a dead letter: {error}"
            case End.failed:
                return f"failed without a dead letter: {error}"
            case End.outcome_unknown:
                return "left a dead letter with an unknown outcome, which only a person may replay"
            case End.not_ready:
                return "still waits with NotReady"
        return f"had not ended after {self._stage.seconds:g} s: {self._describe_wait()}"

    def _describe_wait(self) -> str:
        if not self.history.count(Fetched) and not self._state:
            return "the worker never received it. Check that the test and the worker use the same broker and database"
        if self.history.count(Fetched) == self.history.count(Settled) and not self._state and self.postponed:
            return f"{self.postponed[0].task}, which it has sent, was still waiting or running"
        return format_text(self._state) or "it was still running or retrying"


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

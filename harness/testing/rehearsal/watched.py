"""Follow one job of a run to its end, replay its dead letter and say how it has ended."""

import os
import signal
from contextlib import suppress
from enum import Enum, auto

from harness.arguments.message import job_key
from harness.core.errors import Refused
from harness.failures.failure import Reason
from harness.failures.reasons import AFTER_COMMIT
from harness.maintenance.replay import discard, replay
from harness.outcomes.outcome import Events
from harness.store.dead_letters import DeadLetter
from harness.testing.assertions import JobRows, job_rows
from harness.testing.rehearsal.backlog import Unfinished
from harness.testing.rehearsal.journal import Called, CallEnded, Fetched, RunEnded, Settled
from harness.testing.rehearsal.report import RehearsalError, format_text
from harness.testing.rehearsal.stage import PATIENCE, Stage
from harness.testing.rehearsal.steps import FaultKind, FaultPlan
from harness.worker.reporting.runs import RunOutcome

_ACTOR = "rehearsal"
#: A handler that has called `job.commit()` holds a claim, so any kill may follow a commit.
_KILLS = (
    FaultKind.kill_in_handler,
    FaultKind.kill_before_commit,
    FaultKind.kill_after_commit,
    FaultKind.kill_after_handler,
)


class End(Enum):
    """The state in which a run has left its job."""

    done = auto()
    #: It has an open dead letter, or is a tracked task that has failed without one.
    failed = auto()
    outcome_unknown = auto()
    not_ready = auto()
    stuck = auto()


class RehearsedJob:
    """A job or tracked task with one ID. `kind` is the fault that strikes it.

    Attributes:
        end: The state in which it was left.
        postponed: The other work that had not ended by then.
        was_cut_short: Whether a lasting error was lifted while it was still retrying.
    """

    end: End
    postponed: list[Unfinished]

    def __init__(self, stage: Stage, task: str, job_id: str, kind: FaultKind | None) -> None:
        self._stage = stage
        self._kind = kind
        self._key = job_key(job_id, b"")
        self.task = task
        self.job_id = job_id
        self.form = stage.backlog.worker.forms[task]
        self.plan = FaultPlan(stage.folder, task, job_id)
        self.history = stage.backlog.get_history(self._key)
        self.was_replayed = False
        self.was_cut_short = False
        self._letter: DeadLetter | None = None
        self._after_commit_letter: DeadLetter | None = None
        self._state = ""

    @property
    def is_new(self) -> bool:
        """Whether no earlier run has used its ID."""
        return not self.plan.exists() and not self._stage.backlog.is_ignored(self._key)

    def has_ended(self) -> bool:
        if self._is_with_the_worker():
            return False
        if self._kind in _KILLS:
            self._stage.expire_callback_claims(self._key)
        unfinished = [each for each in self._stage.list_unfinished() if each.id == self._key]
        consumed = self._stage.backlog.worker.queues
        if others := {each.queue for each in unfinished if each.queue is not None} - consumed:
            raise RehearsalError(
                f"{self.task} was sent to the queue {min(others)!r}, which the worker does not consume. Start the "
                f"worker with options={['-Q', ','.join(sorted(consumed | others))]}."
            )
        return not unfinished or self._stage.is_not_ready(self._key)

    def _is_with_the_worker(self) -> bool:
        """Return whether the journal alone shows that the job has not ended, which saves a query."""
        is_unsettled = self.history.count(Fetched) > self.history.count(Settled)
        return is_unsettled and not self._stage.is_not_ready(self._key)

    def settle(self, *, may_replay: bool) -> None:
        """Wait for the job and for all that it has sent, and set `end`."""
        stage = self._stage
        has_ended = stage.wait(self.has_ended)
        rows = self.read_rows()
        self._state = str(rows or "")
        self._letter = rows.letter if rows and rows.letter and rows.letter.resolved_at is None else None
        self.end = self._classify() if has_ended else End.stuck
        if self.end is End.done or (self.end is End.failed and not may_replay and self._letter is None):
            self.end = self.end if stage.wait(stage.is_quiet) else End.stuck
        elif self.end is not End.stuck:  # a job that it has sent may be waiting for its dead letter
            stage.wait(stage.is_quiet, PATIENCE)
        self.postponed = [each for each in stage.list_unfinished() if each.id != self._key]

    def read_after_commit_letter(self) -> None:
        self._after_commit_letter = self._find_open_letter(AFTER_COMMIT)

    def _classify(self) -> End:
        if self._stage.is_not_ready(self._key):
            return End.not_ready
        if self._letter is not None:
            return End.outcome_unknown if self._letter.reason is Reason.outcome_unknown else End.failed
        outcomes = [event.outcome for event in self.history.select(RunEnded)]
        return End.failed if outcomes[-1:] == [RunOutcome.failed] else End.done

    def _find_open_letter(self, suffix: str) -> DeadLetter | None:
        rows = self.read_rows(suffix)
        return rows.letter if rows and rows.letter and rows.letter.resolved_at is None else None

    def read_rows(self, suffix: str = "") -> JobRows | None:
        stage = self._stage
        with stage.database.begin() as session:
            found = job_rows(session, stage.store.schema, stage.service, job_id=job_key(self.job_id + suffix, b""))
        return next((rows for rows in found if (each := rows.row or rows.letter) and each.task == self.task), None)

    def replay(self) -> bool:
        """Replay the job's dead letter. Return whether it has one that may be replayed."""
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

    def clean_up(self, *, keeps_letters: bool) -> None:
        """End a job that still waits or hangs, and close its dead letter, so that neither holds up the next run."""
        stage = self._stage
        if self.end in (End.not_ready, End.stuck):
            self._kill_running_calls()
            stage.wait(lambda: all(each.id != self._key for each in stage.list_unfinished()), PATIENCE)
            self._letter = self._find_open_letter("")
        if keeps_letters:
            return
        for letter in filter(None, (self._letter, self._after_commit_letter)):
            with suppress(Refused):
                discard(stage.database, stage.store, stage.service, letter.id, _ACTOR, Events(), "The run is over.")

    def _kill_running_calls(self) -> None:
        self._stage.backlog.refresh()
        last = [event for event in self.history.events if isinstance(event, Called | CallEnded | RunEnded)][-1:]
        if self.end is End.stuck and last and isinstance(last[0], Called):
            with suppress(ProcessLookupError):
                os.kill(last[0].pid, signal.SIGKILL)

    # Words

    def describe_ending(self) -> str:
        """Return how the job has ended, for the report."""
        errors = [event.error for event in self.history.select(RunEnded) if event.error]
        error = format_text(errors[-1]) if errors else self._state
        lifted = ", once the error was lifted" if self.was_cut_short else ""
        match self.end:
            case End.done if self._after_commit_letter:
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

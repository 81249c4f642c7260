"""Suggest the remedy for a fault that a job has not survived, if the recorded steps of its handler point to one."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from typing import Any

from harness.testing.rehearsal.backlog import History
from harness.testing.rehearsal.direction import Direction, find_direction
from harness.testing.rehearsal.journal import Aborted, CallbackAdded, Called, CallEnded, Fired, MessageEvent, Reached
from harness.testing.rehearsal.runs import RehearsedRun
from harness.testing.rehearsal.steps import FaultKind, HandlerStep, PlannedFault, StepPlace, StepPosition, TaskForm
from harness.testing.rehearsal.watched import End

NOT_FIRED = (
    "The job took another path than in the undisturbed runs. Have prepare() create the same situation each time: "
    "fresh rows, and no lock, flag or cached value that an earlier run has left."
)
STUCK = (
    "Look for a lock or a status that the interrupted run has left, and that the next run waits for. Replace such a "
    "lock with lock=. If the job is only slow, pass a larger seconds=."
)
_CAUGHT = (
    "The handler caught the error and returned, which counts as a success. Raise it again in the except block, or let "
    "it propagate. If the fallback's result is right too, list it in accept=."
)
_NOT_DEDUPLICATED = (
    "A tracked task is not deduplicated. Make it a job, which is one transaction. If it must keep its own commits, "
    "guard each write with once()."
)
_HOOKS = (
    "The handler ran once, but hooks and signals such as before_start and on_success also run for a duplicate. Make "
    "them idempotent, or move the write into the handler."
)
_OVERLAP = (
    "Two jobs of this task ran at the same time, and left another result than two in a row. Keep them apart with "
    "lock= on the job, or lock the rows as you read them: with_for_update() in SQLAlchemy, select_for_update() in "
    "Django."
)
_RACE = (
    "Other sent jobs ran beside this one, on a second pool process. If they share a row, such as a balance, lock it "
    "before you read it: with_for_update() in SQLAlchemy, select_for_update() in Django. Otherwise: "
)
_SECOND_SENT_NOTHING = (
    "The second job sent nothing, whereas it does after the first has ended. If each run should send a row that is "
    "still due, this value is right too: list it in accept=. Otherwise have the row's job record its work, so that "
    "the row is no longer due."
)
_AFTER_COMMIT = (
    "The job was already done, so it did not run again, and {work} was lost. Send that work as a job with "
    "harness.enqueue(), before the commit."
)
_CALLBACK_NOT_REPEATED = (
    "Only the interrupted run got to {callbacks}. Send that work as a job with harness.enqueue(), before the commit."
)
_NOT_RUN_AGAIN = (
    "The task ended without a retry or a dead letter, so nothing finished its work. Let the error propagate, or make "
    "the task a job."
)
_SKIPPED_WITHOUT_COMMIT = (
    "The next run did not get to {write}, although nothing had been committed. So its path depends on something that "
    "a rollback does not undo. Keep a flag in a row, and replace a lock with lock=. Delete a file in a second job, "
    "which this one sends."
)
_SKIPPED_AFTER_COMMIT = (
    "The interrupted run had committed a part of its work, and the next run did not get to {write}. If the task only "
    "writes to the database, make it a job in one transaction. Otherwise return early only for the final status, "
    "and commit each once() fence together with its writes: flush in helpers, and roll back first in an except block."
)
_SKIPPED_AFTER_CHECKPOINT = "The run after the checkpoint did not get to {write}. Resume from job.state."
_REPEATED_COMMIT = (
    "The next run repeated {write}, which the interrupted run had committed. If the task only writes to the database, "
    "make it a job in one transaction. Otherwise guard each write with once(), in the transaction that makes it."
)
_REPEATED_CHECKPOINT = "The next run repeated {write}, which a checkpoint had committed. Resume from job.state."
_REPEATED_EFFECT = (
    "The handler ran again, and no write was seen to be lost or committed twice. So look for an effect that a rollback "
    'does not undo. Give a call to another service an idempotency key, or declare effects="external".'
)
_LOST_EFFECT = (
    "The interrupted run had committed, and the next run did not do what follows that commit. No write was lost, so "
    "look for a call to another service. Move the call into a job that this one sends with harness.enqueue(), before "
    "the commit."
)
_LOST_OR_REPEATED_EFFECT = (
    "The handler ran again, and no write was seen to be lost or committed twice. So look for a call to another "
    "service. If it was lost, move the call into a job that this one sends with harness.enqueue(), before the commit. "
    'If it was repeated, give it an idempotency key, or declare effects="external".'
)
_ONE_JOB_FOR_EACH_ROW = (
    "send one job for each row: the sweep marks the rows that are due and enqueues their IDs, and each job clears its "
    "mark, checks that its row is still due and does the work."
)
_ROW_LEFT = (
    "The handler caught the error and went on without that row. Nothing shows that a later run takes it. If the rows "
    f"are independent, {_ONE_JOB_FOR_EACH_ROW} Otherwise let the error propagate. If the next run does take the row, "
    "have observe() also count the rows that are due, and list that value in accept=."
)
_SWEEP = f"If the task loops over independent rows, {_ONE_JOB_FOR_EACH_ROW} Otherwise: "


@dataclass(frozen=True, slots=True)
class Baseline:
    """The struck job's behaviour in an undisturbed run.

    Attributes:
        history: Its events.
        sent: The number of IDs that the run has sent for each task.
        before: The observed value before the run.
        value_of_one_run: The observed value after it.
        expected: The right value after the fault, which for a second job is that of two runs in a row.
        is_sweep: Whether the job finds its own work, so that two of its runs may overlap.
    """

    history: History
    sent: Counter[str]
    before: Any
    value_of_one_run: Any
    expected: Any
    is_sweep: bool

    def is_in_a_loop(self, position: StepPosition | None) -> bool:
        if position is None or not position.place.lines:
            return False
        return any(step.position == (position.place, 2) for step in self.history.steps)


def suggest(fault: PlannedFault, run: RehearsedRun, usual: Baseline) -> str:
    """Return the likely remedy for a wrong value, or an empty string."""
    job = run.struck
    if job.end is End.done and any(event.caught_error for event in job.history.select(CallEnded)[-1:]):
        return _ROW_LEFT if usual.is_sweep or usual.is_in_a_loop(fault.position) else _CAUGHT
    if run.second is not None and _has_second_sent_nothing(run, usual):
        return _SECOND_SENT_NOTHING
    remedy = _explain(fault.kind, run, usual)
    return _SWEEP + remedy if remedy and usual.is_sweep else remedy


def _has_second_sent_nothing(run: RehearsedRun, usual: Baseline) -> bool:
    """Return whether two jobs have sent what one does, and have left the value of one."""
    has_one_value = run.value == usual.value_of_one_run != usual.expected
    return has_one_value and usual.sent.total() > 1 and run.sent == usual.sent + Counter([run.job.task])


def _explain(kind: FaultKind, run: RehearsedRun, usual: Baseline) -> str:
    job = run.struck
    history = job.history
    if kind is FaultKind.overlap:
        return _OVERLAP if run.second is not None and run.second.history.count(Called) else ""
    if kind in (FaultKind.duplicate_after, FaultKind.duplicate_during):
        if history.count(Called) == 1:
            # Of the IDs, one is the job under test and one is the struck job.
            may_race = kind is FaultKind.duplicate_during and job is not run.job and run.sent.total() > 2
            return _RACE + _HOOKS if may_race else _HOOKS
        return _NOT_DEDUPLICATED if job.form is TaskForm.tracked else ""
    after = dropwhile(lambda event: not isinstance(event, Fired), history.events)
    if reruns := [*dropwhile(lambda event: not isinstance(event, Called), after)]:
        return _explain_rerun(run, reruns, usual) if job.end is End.done else ""
    if job.form is TaskForm.tracked:
        return _NOT_RUN_AGAIN
    if job.end is not End.done or kind is not FaultKind.kill_after_commit:
        return ""
    return _AFTER_COMMIT.format(work=_describe_callbacks(history.events) or "the work that follows its commit")


def _explain_rerun(run: RehearsedRun, reruns: Sequence[MessageEvent], usual: Baseline) -> str:
    """Compare the writes and sends of a job that ran more than once with those of an undisturbed run."""
    events = run.struck.history.events
    interrupted = events[: -len(reruns)]
    has_checkpoints = run.struck.form is TaskForm.one_transaction
    writes = Counter(step.position.place for step in _list_steps(usual.history.events) if step.is_application_write)
    committed = Counter(step.position.place for step in _list_committed(events))
    if repeated := [place for place in writes if committed[place] > writes[place]]:
        return (_REPEATED_CHECKPOINT if has_checkpoints else _REPEATED_COMMIT).format(write=_describe(repeated[0]))
    earlier = _list_committed(interrupted)
    reached = Counter(step.position.place for step in [*earlier, *_list_steps(reruns)] if step.writes)
    skipped = [_describe(place) for place in writes if reached[place] < writes[place]]
    if not skipped and (callbacks := _describe_callbacks(events)) and not _describe_callbacks(reruns):
        return _CALLBACK_NOT_REPEATED.format(callbacks=callbacks)
    skipped += [f"send {task}" for task in usual.sent - run.sent]
    if not skipped:
        direction = find_direction(usual.before, usual.expected, run.value)
        return _explain_effect(direction, has_committed=_has_committed(interrupted))
    if not _has_committed(interrupted):
        return _SKIPPED_WITHOUT_COMMIT.format(write=skipped[0])
    return (_SKIPPED_AFTER_CHECKPOINT if has_checkpoints else _SKIPPED_AFTER_COMMIT).format(write=skipped[0])


def _explain_effect(direction: Direction, *, has_committed: bool) -> str:
    """Explain a wrong value that no write accounts for. A lost call and a repeated one can leave the same steps."""
    if direction is Direction.lost:
        return _LOST_EFFECT if has_committed else _SKIPPED_WITHOUT_COMMIT.format(write="one of its calls")
    if direction is Direction.unknown and has_committed:
        return _LOST_OR_REPEATED_EFFECT
    return _REPEATED_EFFECT


def _list_steps(events: Iterable[MessageEvent]) -> list[HandlerStep]:
    return [event.step for event in events if isinstance(event, Reached)]


def _has_committed(events: Iterable[MessageEvent]) -> bool:
    return any(step.commits for step in _list_steps(events))


def _list_committed(events: Iterable[MessageEvent]) -> list[HandlerStep]:
    """Return the writes that a commit has followed in the same call, without an injected error between them."""
    committed: list[HandlerStep] = []
    pending: list[HandlerStep] = []
    for event in events:
        if isinstance(event, Called | Aborted):
            pending.clear()
        elif isinstance(event, Reached):
            if event.step.writes:
                pending.append(event.step)
            if event.step.commits:
                committed += pending
                pending.clear()
    return committed


def _describe_callbacks(events: Iterable[MessageEvent]) -> str:
    lines = dict.fromkeys(str(event.line) for event in events if isinstance(event, CallbackAdded))
    return f"the callback at {' or '.join(lines)}" if lines else ""


def _describe(place: StepPlace) -> str:
    return f"the write at {place.lines[0]}" if place.lines else "one of its writes"

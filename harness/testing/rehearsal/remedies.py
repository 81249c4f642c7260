"""Suggest the remedy for a fault that a job has not survived, from what its handler did afterwards."""

from collections.abc import Iterable, Sequence
from itertools import dropwhile, takewhile

from harness.testing.rehearsal.backlog import History
from harness.testing.rehearsal.journal import Called, CallEnded, Fired, JobEvent, Reached
from harness.testing.rehearsal.steps import FaultKind, HandlerStep, StepPlace, TaskForm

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
_AFTER_COMMIT = (
    "The job was already done, so it did not run again, and the work that follows its commit was lost. That is an "
    "on_commit callback, a hook, or the code after job.commit(). Send that work as a job with harness.enqueue(), "
    "before the commit."
)
_NOT_RUN_AGAIN = (
    "The task ended without a retry or a dead letter, so nothing finished its work. Let the error propagate, or make "
    "the task a job."
)
_SURVIVED_ROLLBACK = (
    "The next run took another path, because something outside the transaction survived the rollback, such as a cache "
    "flag, a deleted file or a lock. Keep a flag in a row, and replace a lock with lock=. Delete a file in a second "
    "job, which this one sends with harness.enqueue(). After job.checkpoint(), resume from job.state."
)
_REPEATED_EFFECT = (
    "The next run repeated something that a rollback does not undo, such as a call, a file, a .delay() or a write on "
    'another connection. Send tasks with harness.enqueue(), and give calls an idempotency key or effects="external". '
    "After job.checkpoint(), skip what is committed."
)
_SKIPPED = (
    "The next run skipped work because of what the interrupted run had left: a committed status, a lock, or a once() "
    "fence that a helper or an except block had committed without its writes. If the task only writes to the database, "
    "make it a job in one transaction. Otherwise return early only for the final status, replace the lock with lock=, "
    "and commit each fence together with its writes: flush in helpers, and roll back first in an except block."
)
_REPEATED_COMMIT = (
    "The next run repeated what the interrupted run had committed. If the task only writes to the database, make it a "
    "job in one transaction. Otherwise guard each write with once(), in the transaction that makes it."
)


def suggest(kind: FaultKind, form: TaskForm, history: History, undisturbed: Sequence[HandlerStep]) -> str:
    """Return the likely remedy for a wrong value. `undisturbed` are the steps of a run without a fault."""
    if kind in (FaultKind.duplicate_after, FaultKind.duplicate_during):
        return _NOT_DEDUPLICATED if form is TaskForm.tracked else _HOOKS
    after = [*dropwhile(lambda event: not isinstance(event, Fired), history.events)]
    reruns = [*dropwhile(lambda event: not isinstance(event, Called), after)]
    if not reruns:
        if any(event.caught_error for event in history.select(CallEnded)):
            return _CAUGHT
        return _NOT_RUN_AGAIN if form is TaskForm.tracked else _AFTER_COMMIT
    if _has_remaining_writes(history.events, reruns, undisturbed):
        return _REPEATED_EFFECT if form is TaskForm.one_transaction else _REPEATED_COMMIT
    return _SURVIVED_ROLLBACK if form is TaskForm.one_transaction else _SKIPPED


def _has_remaining_writes(
    events: Sequence[JobEvent], reruns: Sequence[JobEvent], undisturbed: Sequence[HandlerStep]
) -> bool:
    """Return whether the reruns got to the last write of an undisturbed run, and to each that the fault had cut off."""
    writes = [step.position.place for step in undisturbed if step.writes]
    before = _list_places(takewhile(lambda event: not isinstance(event, Fired), events))
    return {*writes[-1:], *(place for place in writes if place not in before)} <= _list_places(reruns)


def _list_places(events: Iterable[JobEvent]) -> set[StepPlace]:
    return {event.step.position.place for event in events if isinstance(event, Reached)}

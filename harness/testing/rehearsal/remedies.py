"""Suggest the remedy for a fault that a job has not survived, if the recorded steps of its handler point to one."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import dropwhile

from harness.testing.rehearsal.journal import Aborted, CallbackAdded, Called, CallEnded, Fired, MessageEvent, Reached
from harness.testing.rehearsal.runs import End, RehearsedRun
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
_OVERLAP = (
    "Two jobs of this task ran at the same time, and left another result than two in a row. Keep them apart with "
    "lock= on the job, or lock the rows as you read them: with_for_update() in SQLAlchemy, select_for_update() in "
    "Django."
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


def suggest(kind: FaultKind, run: RehearsedRun, undisturbed: RehearsedRun) -> str:
    """Return the likely remedy for a wrong value, or an empty string."""
    history = run.history
    if kind is FaultKind.overlap:
        return _OVERLAP if run.second is not None and run.second.history.count(Called) else ""
    if kind in (FaultKind.duplicate_after, FaultKind.duplicate_during):
        if history.count(Called) == 1:
            return _HOOKS
        return _NOT_DEDUPLICATED if run.form is TaskForm.tracked else ""
    if run.end is End.done and any(event.caught_error for event in history.select(CallEnded)[-1:]):
        return _CAUGHT
    after = dropwhile(lambda event: not isinstance(event, Fired), history.events)
    if reruns := [*dropwhile(lambda event: not isinstance(event, Called), after)]:
        return _explain_rerun(run, reruns, undisturbed) if run.end is End.done else ""
    if run.form is TaskForm.tracked:
        return _NOT_RUN_AGAIN
    if run.end is not End.done or kind is not FaultKind.kill_after_commit:
        return ""
    return _AFTER_COMMIT.format(work=_describe_callbacks(history.events) or "the work that follows its commit")


def _explain_rerun(run: RehearsedRun, reruns: Sequence[MessageEvent], undisturbed: RehearsedRun) -> str:
    """Compare the writes and sends of a job that ran more than once with those of an undisturbed run."""
    has_checkpoints = run.form is TaskForm.one_transaction
    usual = Counter(
        step.position.place for step in _list_steps(undisturbed.history.events) if step.is_application_write
    )
    committed = Counter(step.position.place for step in _list_committed(run.history.events))
    if repeated := [place for place in usual if committed[place] > usual[place]]:
        return (_REPEATED_CHECKPOINT if has_checkpoints else _REPEATED_COMMIT).format(write=_describe(repeated[0]))
    earlier = _list_committed(run.history.events[: -len(reruns)])
    reached = Counter(step.position.place for step in [*earlier, *_list_steps(reruns)] if step.writes)
    skipped = [_describe(place) for place in usual if reached[place] < usual[place]]
    if not skipped and (callbacks := _describe_callbacks(run.history.events)) and not _describe_callbacks(reruns):
        return _CALLBACK_NOT_REPEATED.format(callbacks=callbacks)
    skipped += [f"send {task}" for task in undisturbed.sent - run.sent]
    if not skipped:
        return _REPEATED_EFFECT
    if not _has_committed(run.history.events[: -len(reruns)]):
        return _SKIPPED_WITHOUT_COMMIT.format(write=skipped[0])
    return (_SKIPPED_AFTER_CHECKPOINT if has_checkpoints else _SKIPPED_AFTER_COMMIT).format(write=skipped[0])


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

"""Detect a job that is applied inside another and commits by itself, so that its caller's retry would repeat it."""

from harness.core.errors import TransactionRefused
from harness.transaction.misuse.inspector import Inspector
from harness.transaction.transaction import JobTransaction

_SEPARATE_COMMIT = (
    "Job {} called apply() of {}, which wrote or sent in a transaction of its own, so a retry would repeat that. Use "
    ".delay(), give it an ID of its own with task_id=, or mark the call as intended with job.outside_transaction()."
)


def find_repeating_caller(transaction: JobTransaction) -> JobTransaction | None:
    """Return the caller whose transaction an applied job could not join. Only one that a worker runs is retried."""
    caller = transaction.outer if transaction.enclosing is None else None
    while caller is not None and caller.options.eager:
        caller = caller.outer
    return caller


def reject_separate_commit(transaction: JobTransaction, caller: JobTransaction, inspector: Inspector) -> None:
    """Fail a job and its caller, unless there is nothing to repeat or the caller's `effects=` covers it."""
    changes = transaction.changes
    is_declared = caller.declares_effects and not caller.is_on_app_connection
    if not is_declared and (changes.count or changes.has_sent or inspector.has_written_in_function()):
        error = TransactionRefused(_SEPARATE_COMMIT.format(caller.options.task, transaction.options.task))
        caller.guard.note_violation(error)
        raise error

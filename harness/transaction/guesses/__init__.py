"""The code that decides a result by inspecting the application's bytecode, source, heap or frames. It is frozen.

Python does not record whom an asyncio task works for, what an `except` clause is meant to catch, or which state a
callback depends on. These modules infer it, so that a task behaves in one transaction as it did with its own commits.
They can be wrong, and each refinement has broken programs that worked. They stay because ordinary programs are silently
wrong without them: a callback in a loop would see the last item each time, and a job would lose the work of its
tasks or cancel those of its clients. Add no module and no case: refuse, and name the explicit form
(docs/decisions/0016-no-new-guesses.md).

Each guess has an explicit form that makes it unnecessary:

- `Snapshot` (`closures`, `further`, `columns`, `thread_locals`, `places`, `references`, `global_state`) guesses the
  state that an after-commit callback would have seen. Pass the values to the callback as arguments, or send a job with
  `enqueue`.
- `SoftLimit` and `run_handler` (`soft_limit`, `clauses`) guess where an async handler can take its soft time limit.
  Catch `SoftTimeLimitExceeded` by name, and clean up in `finally`.
- `JobTasks` (`tasks`, `ownership`, `restarts`) guesses which leftover asyncio tasks belong to a shared client.
  Await every task that the job starts, and open clients with `async with` inside the job.

The rest of the package imports only the names in `__all__`, from here. Each is loaded on first use, because a process
that only sends jobs needs few of them.
"""

lazy from harness.transaction.guesses.closures import Compared, Recorded, Snapshot
lazy from harness.transaction.guesses.ownership import get_package, is_application
lazy from harness.transaction.guesses.soft_limit import SoftLimit, run_handler
lazy from harness.transaction.guesses.tasks import AWAIT_RULE, CANCELLED, JobTasks, note_transaction_use
lazy from harness.transaction.guesses.thread_locals import LostThreadLocal, may_include

__all__ = [
    "AWAIT_RULE",
    "CANCELLED",
    "Compared",
    "JobTasks",
    "LostThreadLocal",
    "Recorded",
    "Snapshot",
    "SoftLimit",
    "get_package",
    "is_application",
    "may_include",
    "note_transaction_use",
    "run_handler",
]

"""Define the concerns that `harness adopt` finds in a task, and their effect on its promotion."""

from harness.ops.adoption.source import MAX_DEPTH

#: Seconds above which a run is too long for one transaction.
LONG_RUN = 60.0

#: These keep a task tracked until they are dealt with.
BLOCKERS = {
    "replace": "Remove replace() and add_to_chord(), which jobs do not support.",
    "strategy": "Remove the custom Strategy. Jobs do not support one, and it may bypass tracking.",
    "request": "Remove the custom Request, or derive one for the job from harness.worker.request.JobRequest.",
    "injected": "Remove the Session annotation from the parameter. A job would inject its own session there.",
    "option": "Rename or remove the attribute, which a job would take for one of its options.",
    "pool": "Move it to a prefork, threads or gevent worker. Any other pool refuses to start with a job.",
}
NOT_IMPORTED = (
    "A worker has run it, but this process does not know it, so its source and options were not read. Unless it was "
    "removed, add its module to the `imports` setting and ask again."
)
SEVERAL_COMMITS = "One run commits several times. Rewrite the task as one transaction, or leave it tracked."
CAN_DEFER = (
    "With SQLAlchemy, defer_commits=True makes it one, but nothing is visible and row locks stay until it ends, and a "
    "failure undoes every commit."
)
SEES_EARLIER_COMMITS = (
    "Unless the task is one transaction, a second run or a replay sees the earlier commits. It may repeat them, or "
    "return early and count as a success with the work undone."
)
SECOND_COMMIT = (
    "Its source has more than one commit: at {locations}. With atomic=False, the first commit after once() takes the "
    "fence with it. A kill before the next commit then loses the rest, and the job counts as done. Call once() in the "
    "transaction that it guards, after any other commit."
)
MUST_RAISE = "One transaction is safe only if the except at {location} raises every error that you do not expect."
LOGS_AND_RETURNS = (
    "A run has logged an exception and returned. One transaction is safe only once that except raises its error."
)
SWALLOWS = (
    "Otherwise a failed write can count as a success, and the work is lost without a dead letter. To continue after "
    "an expected error, catch only that error, around {savepoint}."
)
STALE_LOCK = (
    "A kill leaves a lock in Redis or a cache held, so the job's next run finds its own lock. If it then returns, it "
    "is done without its work, where the tracked task left a dead letter. A timeout alone does not prevent that. "
    "Replace the lock with lock=, or give it a timeout and raise NotReady while it is held. "
    "Either runs an overlapping job later, where the task skipped it. unique= skips it."
)
#: These rule out one transaction.
REAL_COMMITS = {
    "gevent": "It runs on gevent, where a worker starts only if its jobs have atomic=False.",
    "lock": "It takes a lock, which must be held until the commit.",
    "network": "It calls the network, which a rollback cannot undo.",
    "cache": "It uses a cache or Redis, which would get ahead of its commit.",
    "file": "It writes, moves or deletes files, which a rollback cannot undo.",
    "subprocess": "It starts a process, which would not see uncommitted writes.",
    "concurrency": "It uses threads, which are outside a job's transaction. Pass job_id= to once() in them.",
    "coroutine": "It runs a coroutine, whose sessions are outside a job's transaction.",
    "on_commit": "It defers work until a commit. A crash just after one transaction would skip that work.",
    "transaction_control": "It inspects or controls its own transaction.",
    "commit": "It commits its own transactions.",
    "write_in_loop": "It writes in a loop. In one transaction, a failure would undo all its progress.",
    "write_then_raise": "It can fail after a write, which one transaction would undo.",
    "retry_arguments": "It retries with other arguments, which one transaction does not allow.",
    "ignore": "It raises Ignore or Reject, which would roll one transaction back.",
    "swallowed_error": "It catches errors around a write. A failed statement would abort one transaction.",
    "other_connection": "It uses another connection, which would not see uncommitted writes.",
    "set_local": "It uses SET LOCAL, which would last until the end of one transaction.",
    "progress": "It reports progress, which may stay invisible inside one transaction.",
    "wait": "It sleeps or waits for other tasks, during which one transaction would hold its locks.",
    "long": f"It has run for more than {LONG_RUN:g} s, during which one transaction would hold its locks.",
    "other_app": "It sends tasks of another Celery app, which would not wait for the commit.",
    "at_most_once": "It sets acks_late=False, so it must not run again after a crash.",
    "dynamic_call": "It picks a function at run time, so other runs may do more than the observed ones.",
    "deep": f"It calls more code than this report reads ({MAX_DEPTH} levels), so other runs may do more.",
    "no_source": "Its source is unavailable. Review it by hand.",
    "no_database": 'It would suit one transaction if Harness() had database="django".',
    "no_evidence": "No run of its current code has been observed to write and succeed.",
}
#: The calls that no rollback undoes.
CALLS = {"network": "It calls the network", "subprocess": "It starts a process"}
#: A second run would repeat these despite `once()`, or skip them without a trace.
IRREVERSIBLE = CALLS | {"send": "It sends tasks", "on_commit": "It defers work until a commit"}
CALL_CAN_REPEAT = (
    "Any retry or replay can repeat that call, even in a job and with an idempotency key. If a repeat costs money, "
    "no decorator is enough: commit a row for the payment first, and ask the provider about it before each charge."
)
SWEEP = (
    "It is periodic and loops over rows. Each due time has its own ID, so neither a job nor once() keeps the next run "
    "from handling a row again. Renew from a sweep that only enqueues jobs, each with an ID made of its row and period."
)
GIVES_UP = (
    "It can stop retrying at {location} and return normally. That counts as a success, even in a job, so the work is "
    "lost without a dead letter. Raise the error there."
)
OTHER_ENGINE = (
    "It would suit one transaction, which deduplicates its writes, if it used only the engine that Harness() has as "
    "sessions=. Once it does, replace atomic=False and effects= with defer_commits=True, and any asyncio.run() with "
    "await in an async def."
)
DIRECT_CALLS = (
    "Once it is an async def, a direct call of {name}() or {name}.run() does nothing unless it is awaited. Search your "
    "code for such calls, and wrap each in asyncio.run(), or await it in an async def. "
    "Calls of delay() and apply_async() need no change."
)
#: These may hide such an effect from the observer.
UNSEEN = {"unobserved": "No run of its current code has been observed", "concurrency": "It uses threads"}

BLIND_SPOTS = (
    "Branches that no observed run took, in methods, libraries and signal receivers. Busy tasks are sampled.",
    "Statements that bypass Django and SQLAlchemy or run in another thread, and writes inside SQL functions.",
    "Network calls and files of C extensions, such as gRPC, unless the source names them.",
    "The line of a write that follows a loop of writes to the same table.",
    "Whether a unique key or a check already keeps a second run from writing again.",
    "Whether senders reuse a task ID. A job or once() would skip the later sends.",
    "Runs whose process was killed.",
    "Whether other processes rely on seeing a task's writes before it ends.",
)

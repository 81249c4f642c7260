"""Refuse a send that cannot wait for its job's commit: one from another thread or process, or through another app."""

from collections.abc import Mapping
from contextvars import Context, ContextVar, copy_context
from typing import Any

import kombu
from celery import Celery

from harness.canvas.later_steps import GeneratedId
from harness.jobs.invocation import CURRENT_INVOCATION
from harness.jobs.send.sending import is_redirected, sends_on_commit
from harness.runtime import is_job
from harness.transaction.misuse.detector import get_detector
from harness.transaction.misuse.threads import find_thread_context
from harness.transaction.transaction import CURRENT, find_parent_transaction

#: In a child process, what `may_send_at_once` returned when its parent handed the work over.
PARENT_MAY_SEND: ContextVar[bool] = ContextVar("harness_parent_may_send")
_FROM_CHILD = "from a child process", "Send it in the handler's process"
_FROM_THREAD = "from another thread", "Send it in the handler's thread or through asyncio.to_thread()"
_THROUGH_APP = "through another Celery app", "Send it through the job's own app"
_PROBLEM = (
    "sent {} {}, outside the job's transaction, so a retry would send it again. {}, give a job an ID of its own with "
    "task_id=, or send it inside `with harness.send_immediately():`."
)


def check_outside_send(app: Celery, name: str, options: Mapping[str, Any]) -> None:
    """Raise TransactionRefused if a retry of the running job would repeat this send. `options` are Celery's."""
    thread = find_thread_context()
    transaction = thread[CURRENT] if thread else CURRENT.get()
    if transaction is None or not transaction.is_repeatable or transaction.declares_effects:
        return
    invocation = thread.get(CURRENT_INVOCATION) if thread else CURRENT_INVOCATION.get()
    own_app = invocation.task.app if invocation else app
    if transaction.is_inherited:
        place = _FROM_CHILD
    elif thread is not None:
        place = _FROM_THREAD
    elif app is not own_app:
        place = _THROUGH_APP
    else:
        return
    is_captured = not isinstance(options.get("producer"), kombu.Producer | None)  # as by `enqueue`
    if is_captured or may_send_at_once(thread, app):
        return
    if not _is_deduplicated(app._tasks.get(name) or own_app._tasks.get(name), options, is_own_app=app is own_app):
        get_detector(transaction).reporter.reject(_PROBLEM.format(name, *place))


def may_send_at_once(thread: Context | None, app: Celery | None = None) -> bool:
    """Return whether the running job has chosen not to let a send of `app` wait for its commit.

    `thread` is the context that started the calling thread. Without `app`, this is about the sends of a child process.
    """
    context = thread or copy_context()
    if PARENT_MAY_SEND in context:
        is_allowed = context[PARENT_MAY_SEND]
    elif (invocation := context.get(CURRENT_INVOCATION)) is not None:
        is_allowed = not sends_on_commit(invocation.task.harness, invocation.task)
    else:
        return True
    # A forked child has inherited its parent's blocks, as a thread has.
    return is_allowed or is_redirected(app, context if find_parent_transaction() else thread)


def _is_deduplicated(task: object, options: Mapping[str, Any], *, is_own_app: bool) -> bool:
    """Return whether the caller has chosen the ID of what may be a job. A canvas makes up the IDs that it lacks."""
    task_id = options.get("task_id")
    if task_id is None or isinstance(task_id, GeneratedId):
        return False
    is_step = any(options.get(name) for name in ("group_id", "chain", "chord"))
    if is_step and not is_own_app:  # whose canvas may not mark the IDs that it generates
        return False
    return task is None or is_job(task)

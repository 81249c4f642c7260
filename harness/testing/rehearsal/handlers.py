"""Recognise the calls of the handlers under test in a pool process, and the commits that the harness makes for them."""

import sys
from collections.abc import Callable
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any

from celery import Task
from celery.app import trace

from harness.arguments.message import job_key
from harness.core import failpoints
from harness.delivery import retry_decision
from harness.failures.failure import Failure, Kind
from harness.failures.policy import Retry
from harness.jobs.invocation import Invocation
from harness.runtime import is_job
from harness.testing.patching import wrap
from harness.testing.rehearsal.calls import RehearsedCall
from harness.testing.rehearsal.journal import WorkerJournal
from harness.testing.rehearsal.places import find_definition, find_lines, follow_handovers
from harness.testing.rehearsal.statements import note_own_engines, watch_statements
from harness.testing.rehearsal.steps import CurrentRun, FaultPlan
from harness.transaction.guesses import Snapshot
from harness.transaction.transaction import JobTransaction


class Handlers:
    """Wraps the handlers of jobs and plain tasks, without their hooks and signals.

    Args:
        folder: The rehearsal's folder.
        longest_wait: The maximum countdown of a plain task's retry, in seconds.
        is_hurried: Whether to retry at once after an injected fault.
    """

    def __init__(self, folder: Path, longest_wait: float, *, is_hurried: bool) -> None:
        self._is_hurried = is_hurried
        self._folder = folder
        self._journal = WorkerJournal(folder)
        self._longest_wait = longest_wait
        self._after_checkpoint: Callable[[], None] = lambda: None

    def install(self) -> None:
        """Install the wrappers in a process that has yet to import the app, and whose fail points are enabled."""
        note_own_engines()
        wrap(Invocation, "call", self._call_job)
        wrap(JobTransaction, "commit", self._commit_job)
        wrap(trace, "build_tracer", self._build_tracer)
        wrap(Task, "signature_from_request", self._build_retry)
        wrap(failpoints, "watcher", self._note_failpoint)
        wrap(retry_decision, "decide", self._decide)

    def _call(self, task: Any, handler: Callable[[], Any]) -> Any:
        job_id = str(task.request.id)
        plan = FaultPlan(self._folder, task.name, job_id)
        if RehearsedCall.find() is not None:  # a handler may call a task as a function
            return handler()
        if not plan.exists() and not self._plan_sent_job(task, plan):
            return handler()
        _watch_libraries()
        return RehearsedCall(job_id, task, plan, self._journal).run(handler)

    def _plan_sent_job(self, task: Any, plan: FaultPlan) -> bool:
        """Write the plan of a job that the current run has sent. Return False for any other call."""
        request = task.request
        if request.id is None or request.is_eager or (run := CurrentRun.read(self._folder)) is None:
            return False
        if job_key(str(request.id), b"") in run.leftovers:
            return False
        plan.write(run.fault if run.fault is not None and run.fault.sent_task == task.name else None)
        return True

    def _follows_injected_error(self) -> bool:
        return RehearsedCall.latest is not None and RehearsedCall.latest.has_injected_error

    # Jobs

    def _decide(self, decide: Callable[..., Any], failure: Failure, /, *args: Any) -> Any:
        """Skip the backoff after an injected fault, which needs no time to clear."""
        decision = decide(failure, *args)
        is_injected = failure.kind is Kind.crashed or self._follows_injected_error()
        if self._is_hurried and is_injected and isinstance(decision, Retry) and failure.kind is not Kind.not_ready:
            return Retry(0.0, decision.spends_attempt)
        return decision

    def _call_job(self, call: Callable[..., Any], invocation: Invocation, /, *args: Any) -> Any:
        return self._call(invocation.task, partial(call, invocation, *args))

    def _commit_job(self, commit: Callable[..., Any], transaction: JobTransaction, /, **options: Any) -> Any:
        if (call := RehearsedCall.latest) is not None and call.transaction is transaction:
            # First among the callbacks, because a kill just after the commit loses the application's.
            transaction.callbacks.queue.insert(0, call.before_commit())
        return commit(transaction, **options)

    def _note_failpoint(self, watcher: Callable[[str, str], None], point: str, job_id: str) -> None:
        """Note the checkpoint of a job with `atomic=False`, which has no `JobTransaction`."""
        if (call := RehearsedCall.find()) is not None and call.transaction is None:
            if point == "checkpoint written":
                self._after_checkpoint = call.before_commit()
            elif point == "checkpoint committed":
                self._after_checkpoint()
        watcher(point, job_id)

    # Plain tasks

    def _build_tracer(self, build: Callable[..., Any], name: str, task: Any, /, *args: Any, **options: Any) -> Any:
        """Wrap whichever of `__call__` and `run` Celery's tracer is going to call."""
        if not is_job(task) and "harness_is_rehearsed" not in vars(task):
            task.harness_is_rehearsed = True
            if trace.task_has_custom(task, "__call__"):
                wrap(type(task), "__call__", self._call_task)
            else:
                task.run = wraps(task.run)(partial(self._run_task, task, task.run))
        return build(name, task, *args, **options)

    def _call_task(self, call: Callable[..., Any], task: Any, /, *args: Any, **kwargs: Any) -> Any:
        return self._call(task, partial(call, task, *args, **kwargs))

    def _run_task(self, task: Any, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return self._call(task, partial(run, *args, **kwargs))

    def _build_retry(self, build: Callable[..., Any], task: Any, /, *args: Any, **options: Any) -> Any:
        if "retries" in options:
            countdown = 0 if self._is_hurried and self._follows_injected_error() else options.get("countdown")
            options["countdown"] = self._longest_wait if countdown is None else min(countdown, self._longest_wait)
            options["eta"] = None
        return build(task, *args, **options)


def _defer_listener(initialize: Callable[..., None], snapshot: Snapshot, callback: Any, where: str = "") -> None:
    """Note an `after_commit` listener of SQLAlchemy, of which the job takes a snapshot when it postpones it."""
    if (call := RehearsedCall.find()) is not None and not where:  # Django's have one, and pass `_on_commit`
        call.note_callback(find_definition(callback, call.package))
    initialize(snapshot, callback, where)


def _on_commit(register: Callable[..., None], /, *args: Any, **options: Any) -> None:
    if (call := RehearsedCall.find()) is not None:
        call.note_callback(find_lines(call.package))
    register(*args, **options)


@cache
def _watch_libraries() -> None:
    watch_statements()
    wrap(Snapshot, "__init__", _defer_listener)
    if (django := sys.modules.get("django.db.backends.base.base")) is not None:
        wrap(django.BaseDatabaseWrapper, "on_commit", _on_commit)
    follow_handovers(lambda: RehearsedCall.latest.package if RehearsedCall.latest else "")

"""Celery's hooks and signals around a job: who is told what, and when. The table in docs/howto/adopt.md says it.

Celery takes any exception around a task for the task's failure: also that of another hook or of the result backend, or
that PostgreSQL is away. For a job the committed outcome counts. `tracer_of` is Celery's tracer with that rule, and
`tell` calls the hooks, also where no handler could run or its process has died.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from billiard import common as billiard_common
from billiard.einfo import ExceptionInfo
from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import signals, states
from celery.app import trace
from celery.app.task import Context
from celery.exceptions import Retry

from harness.canvas.callbacks import error_of, state_of
from harness.core.errors import JobError
from harness.core.failure import Failure, Kind, Reason
from harness.core.outcome import Dead, Deferred, Outcome
from harness.delivery.types import CURRENT_DELIVERY

log = logging.getLogger("harness")


def tracer_of(job: Any) -> Callable[..., Any]:
    """Celery's tracer of a job, in place of the one that each start of a worker makes.

    It is made at the first delivery in a process: by then Sentry has wrapped `build_tracer`.
    """
    made: Any = job.__trace__
    if not hasattr(made, "is_of_job"):
        made = trace.build_tracer(job.name, job, job.app.loader, Info=_Exceptional, app=job.app)
        made.is_of_job = True
        job.__trace__ = made
    return cast(Callable[..., Any], made)


class _Exceptional(trace.TraceInfo):  # type: ignore[misc]
    """What the tracer does after an exception."""

    def handle_retry(self, task: Any, req: Any, store_errors: bool = True, **_: Any) -> None:
        at_work = CURRENT_DELIVERY.get()
        if at_work is not None:
            at_work.tell(req, None)
        if store_errors:
            with _harmless("the result backend", req):
                task.backend.mark_as_retry(req.id, self.retval.exc, ExceptionInfo().traceback, request=req)
        trace.info(trace.LOG_RETRY, {"id": req.id, "name": task.name, "exc": str(self.retval)})

    def handle_failure(self, task: Any, req: Any, **_: Any) -> None:
        at_work = CURRENT_DELIVERY.get()
        if at_work is None or not at_work.tell(req, self.retval):
            self.state = states.IGNORED  # for another state Celery calls `after_return`
        self._log_error(task, req, ExceptionInfo())


def tell(job: Any, request: Any, outcome: Outcome, error: BaseException | None = None, *, traced: bool = False) -> bool:
    """Tell the project that a job is dead, or that an attempt has failed and another follows. False for all else.

    `error` is what the handler raised. `traced`: Celery's tracer will call `after_return`.
    """
    raised = error if isinstance(error, Exception) else None
    match outcome:
        case Dead(reason, _, failure, _, job_id):
            if job_id is not None:  # a conflict: the message's own id stands for another job
                request = Context(request.__dict__, id=job_id)
            with _telling(job, request):
                _tell_of_death(job, request, raised or error_of(reason, failure), state_of(reason), traced)
                if reason in (Reason.revoked, Reason.expired):
                    _tell_of_revoke(job, request, reason, failure)
        case Deferred(attempt, delay, failure) if attempt:
            with _telling(job, request):
                _tell_of_retry(job, request, raised or _lost(failure), delay)
        case _:
            return False
    return True


def _tell_of_death(job: Any, request: Any, error: Exception, state: str, traced: bool) -> None:
    about, einfo = (request.id, request.args, request.kwargs), _einfo(error)
    with _harmless("on_failure", request):
        job.on_failure(error, *about, einfo)
    with _harmless("task_failure", request):
        signals.task_failure.send(
            sender=job,
            task_id=request.id,
            exception=error,
            args=request.args,
            kwargs=request.kwargs,
            traceback=error.__traceback__,
            einfo=einfo,
        )
    if not traced:
        with _harmless("after_return", request):
            job.after_return(state, error, *about, einfo)


def _tell_of_revoke(job: Any, request: Any, reason: Reason, failure: Failure) -> None:
    terminated, expired = failure.error_type == "Terminated", reason is Reason.expired
    with _harmless("task_revoked", request):
        signals.task_revoked.send(sender=job, request=request, terminated=terminated, signum=None, expired=expired)


def _tell_of_retry(job: Any, request: Any, error: Exception, delay: float) -> None:
    einfo = _einfo(error)
    with _harmless("on_retry", request):
        job.on_retry(error, request.id, request.args, request.kwargs, einfo)
    with _harmless("task_retry", request):
        reason = Retry(exc=error, when=round(delay, 1))
        signals.task_retry.send(sender=job, request=request, reason=reason, einfo=einfo)


def _lost(failure: Failure) -> Exception:
    """The error of an attempt that was cut off, as Celery names it."""
    kinds: dict[Kind, type[Exception]] = {Kind.crashed: WorkerLostError, Kind.timed_out: TimeLimitExceeded}
    return kinds.get(failure.kind, JobError)(f"{failure.error_type}: {failure.message}")


def _einfo(error: Exception) -> ExceptionInfo:
    if error.__traceback__ is None:
        try:
            raise error from None
        except Exception:
            return ExceptionInfo()
    return ExceptionInfo((type(error), error, error.__traceback__))


@contextmanager
def _telling(job: Any, request: Any) -> Iterator[None]:
    """`self.request` is the job's, also in a process that did not run it. The delivery is over."""
    token = CURRENT_DELIVERY.set(None)
    job.request_stack.push(request)
    try:
        yield
    finally:
        job.request_stack.pop()
        CURRENT_DELIVERY.reset(token)


@contextmanager
def _harmless(what: str, request: Any) -> Iterator[None]:
    """Log what the project's code raises: the outcome is committed, and the next hook is to be called, too.

    The error's text may quote the payload, and is left out.
    """
    try:
        yield
    except BaseException as error:
        if pool_is_ending(error):
            raise
        last = traceback.extract_tb(error.__traceback__)[-1]
        place = f"{last.filename}:{last.lineno}"
        log.error("%s raised %s for job %s (%s); its outcome stands", what, type(error).__name__, request.id, place)


def pool_is_ending(error: BaseException) -> bool:
    """Has the pool's own signal handler begun to end this process? Then the job is cut off, it has not failed."""
    return isinstance(error, SystemExit) and billiard_common._should_have_exited[0]

"""Run one delivery in a pool process, and turn its outcome into a reply to the worker's parent.

The parent acknowledges on the reply alone. The outcome is committed before the result backend, signals and hooks see
it, so they cannot change it.
"""

import contextlib
import logging
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import filterfalse
from typing import Any, NamedTuple

from billiard import current_process
from celery._state import get_current_app
from celery.app.task import Context
from celery.exceptions import Ignore, NotRegistered, Retry
from celery.utils.saferepr import saferepr
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.arguments import marks
from harness.arguments.digest import scheduled_run_digest
from harness.arguments.message import digest
from harness.arguments.validation import find_shape_error
from harness.brokers.messages import ETA, HANDED_BACK, BrokerMessage, build_delivery, decode_arguments, decode_payload
from harness.canvas import step
from harness.canvas.callbacks import (
    Callbacks,
    build_error,
    build_request,
    has_callbacks,
    ignores_result,
    stores_result,
    validate_callbacks,
)
from harness.canvas.errbacks import with_failure
from harness.canvas.publishing import Unpublished
from harness.core.errors import NotReady, Unrecorded
from harness.core.tracers import untraced
from harness.db.timeouts.orphans import OwnTransaction
from harness.delivery.after_commit.callback_claims import CALLBACKS_OF
from harness.delivery.context import HandlerCall
from harness.delivery.executor import Executor, may_be_turned_away, wait_if_early
from harness.delivery.job import Job
from harness.delivery.outage import hold_during_outage
from harness.delivery.progress import Reporter
from harness.delivery.running import Aftermath, Decision, HandlerRun, StartHook
from harness.delivery.types import CURRENT_DELIVERY, Delivery
from harness.failures.failure import Failure, Kind, Reason, classify
from harness.jobs import retries
from harness.jobs.bases import overrides
from harness.jobs.coroutines import as_current
from harness.jobs.options.option import warn_once
from harness.jobs.success_hooks import ResultUnknown, has_success_hook, receives_result
from harness.jobs.task import JobTask
from harness.observe.reports import build_event
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Expired, Outcome, Stale
from harness.runtime import Runtime
from harness.transaction.transaction import CURRENT
from harness.worker.pool.hooks import call_hooks, get_tracer, pool_is_ending
from harness.worker.reporting import monitoring

log = logging.getLogger("harness")

#: The arguments of `trace_job`: task name, task ID, Celery's request, the message, and its body if already decoded.
JobCall = tuple[str, str, dict[str, Any], BrokerMessage, Any]
#: The keys of a request that Celery does not count as custom headers.
_CANDIDATES = dict.fromkeys((*vars(Context), "lang", "task", "argsrepr", "kwargsrepr", "compression"))
_CELERY_FIELDS = _CANDIDATES.keys() - (Context()._get_custom_headers(_CANDIDATES) or ())
#: A larger result is not stored for the sake of hooks alone.
_MAX_HOOK_RESULT_BYTES = 1024 * 1024
_IGNORE_ADVICE = (
    "Raising Ignore fails this job and discards its uncommitted writes. To end it successfully, return, which also "
    "sends its callbacks. To keep its commits and the state that it has set, pass atomic=False and link no callback."
)
_IGNORED_AT_START = (
    "before_start raised Ignore, so the handler was not called. The hook also runs for a job's retries and replays, so "
    "it must accept an ID that it has seen. The job deduplicates by itself."
)


class Reply(NamedTuple):
    """A delivery's outcome, as sent to the parent.

    `outcome` is completed, duplicate, stale, deferred or dead, all of which are committed. Otherwise it is unrecorded:
    the message must not be acknowledged, and `text` gives the reason. `event` is for Celery's monitors.

    The rest feeds the metrics. `cause` is why the job is retried or dead, `times` is a completed job's `Times`,
    `delay` is the seconds from sending to start, and `held` means that PostgreSQL was unavailable for a while.
    `span` is the timestamps of the run's start and end. `error` is the class and message of its failure.
    """

    outcome: str
    text: str = ""
    event: monitoring.MonitorEvent | None = None
    cause: str = ""
    times: tuple[float, ...] | None = None
    delay: float | None = None
    held: bool = False
    attempt: int = 0
    span: tuple[float, float] | None = None
    error: tuple[str, str] | None = None

    def pack(self) -> tuple[Any, ...]:
        """Return the reply as built-in types, which are much faster to pickle."""
        return self.outcome, self.text, self.event and tuple(self.event), *self[3:]

    @classmethod
    def unpack(cls, outcome: str, text: str, event: Any, *rest: Any) -> Reply:
        """Rebuild a reply from the values that `pack` returned."""
        return cls(outcome, text, event and monitoring.MonitorEvent(*event), *rest)


def trace_job(
    name: str, uuid: str, request: dict[str, Any], received: BrokerMessage, decoded: Any
) -> tuple[int, Reply, float]:
    """Run one delivery. Return `(0, reply, seconds)`, the shape Celery's pool expects."""
    started = time.monotonic()
    reply = run_job(load_job(name, uuid, request, received, decoded), name, received)
    return 0, reply, time.monotonic() - started


def run_job(current: CurrentDelivery | Failure, name: str, received: BrokerMessage) -> Reply:
    """Run a delivery that `load_job` returned, or record its failure."""
    if isinstance(current, Failure):
        return record_message(received, current, name)[1]
    harness = current.harness
    delivery = current.delivery
    # `before_start` runs before the fence is taken, and may need the sender's rows too.
    is_hook_early = delivery.senders and overrides(type(current.task), "before_start", JobTask)
    early = delivery.paused or delivery.eta is not None or is_hook_early
    if early and (waits := wait_if_early(harness.build_context(delivery, current.task.spec))):
        harness.report(build_event(delivery.arrival, waits))
        return _reply(waits, None, 0.0)
    if current.task.spec.steps and not delivery.generation and (outcome := current.screen()):
        return _reply(outcome, None, 0.0)
    return current.trace()


def load_job(
    name: str, uuid: str, request: dict[str, Any], received: BrokerMessage, decoded: Any
) -> CurrentDelivery | Failure:
    """Decode a message into a delivery, or return why no handler can run it."""
    app = get_current_app()
    try:
        task: JobTask = (app._tasks if app.finalized else app.tasks)[name]  # `tasks` takes a lock each time
    except NotRegistered:
        text = f"Job {name!r} is not registered in this pool process. Define it when its module is imported."
        return Failure(Kind.unknown_task, "LookupError", text)
    if CALLBACKS_OF in received.message.headers:  # neither a hook nor a signal may take it for the job
        return Failure(Kind.outcome_unknown, "CallbacksInterrupted", "the claim of a job's callbacks has expired")
    harness = Runtime.of(app)
    read = _read(received, decoded, harness.accepts)
    if isinstance(read, Failure):
        return read
    args, kwargs, embed, is_linked = read
    if marks.MARKS in embed or marks.MARKS in request:  # in protocol 1, the body's keys are in the request
        args, kwargs = marks.attach(args, kwargs, request | embed)
        embed.pop(marks.MARKS, None)
        request.pop(marks.MARKS, None)
    content = scheduled_run_digest(received.message) or digest(args, kwargs)
    delivery = build_delivery(received, harness.settings.service, task.spec.consumer, content)
    if is_linked:
        delivery = replace(delivery, has_callbacks=True)
    args = with_failure(task, args, received.message.headers)
    # The fence stores the result for a duplicate's callbacks, or for the result backend.
    ask_result = is_linked or stores_result(task, request)
    request.update(embed, id=uuid, args=args, kwargs=kwargs, hostname=received.worker, is_eager=False)
    _restore_request(request, received)
    if request.get("headers") is None:  # as Celery's `Context` would, which takes ten times as long
        request["headers"] = {key: request[key] for key in filterfalse(_CELERY_FIELDS.__contains__, request)} or None
    return CurrentDelivery(harness, task, delivery, ask_result, request)


def record_message(
    received: BrokerMessage,
    failure: Failure,
    name: str | None,
    sends_errbacks: bool = True,
    orphan: OwnTransaction | None = None,
) -> tuple[int, Reply, float]:
    """Record the failure of a message that cannot run or whose process died. Returns the same as `trace_job`.

    Without `sends_errbacks` the body is not decoded. `orphan` is the dead process's transaction,
    which holds the job's fence until the server notices.
    """
    app = get_current_app()
    harness = Runtime.of(app)
    task: Any = app.tasks.get(name) if name else None
    spec = task.spec if task is not None and getattr(task, "is_job", False) else None
    delivery = build_delivery(received, harness.settings.service, spec.consumer if spec else None)
    if sends_errbacks:  # it may have callbacks, but the body is decoded only after the commit
        delivery = replace(delivery, has_callbacks=True)
    with untraced():  # there is no task's trace here, so each query would start one
        try:
            if orphan is not None:
                hold_during_outage(partial(_end_orphan, harness, orphan), lambda: harness.settings.outage_hold)
            outcome = Executor(harness.build_context(delivery, spec), failure).run()
        except Unrecorded as error:
            log.error("%s", error)
            return 0, Reply("unrecorded", str(error)), 0.0
        harness.report(build_event(delivery.arrival, outcome))
    request = build_request(received, harness.accepts) if sends_errbacks else None
    reply = _reply(outcome, None, 0.0)
    if request is not None:
        try:
            Callbacks(harness, task, delivery, request).send(outcome)
        except Unpublished as unsent:
            reply = Reply("unrecorded", str(unsent))
    if spec is not None:
        call_hooks(task, request or Context(id=delivery.arrival.job_id, args=(), kwargs={}), outcome)
    return 0, reply, 0.0


def _end_orphan(harness: Runtime, orphan: OwnTransaction) -> None:
    try:
        with harness.database.begin("end_orphan") as session:
            orphan.end(session.connection())
    except DBAPIError as error:  # the role may not be allowed to
        log.warning("Could not end the transaction of a stopped job: %s", error.orig)


class CurrentDelivery:
    """The state of the running delivery, shared by the executor and Celery's tracer."""

    def __init__(
        self,
        harness: Runtime,
        task: JobTask,
        delivery: Delivery,
        ask_result: bool,
        request: dict[str, Any] | None = None,
    ) -> None:
        self.request = request or {}
        self.harness = harness
        self.task = task
        self.delivery = delivery
        self.ask_result = ask_result
        #: Whether the fence stores the result. A duplicate's hooks need it too.
        self.keeps_result = ask_result or receives_result(task)
        self.start = StartHook()
        self.handler = HandlerRun()
        self.decision = Decision()
        self.aftermath = Aftermath()
        self._reporter: Reporter | None = None

    def screen(self) -> Outcome | None:
        """Let the job's options settle a delivery that has just arrived, before Celery reports it as started."""
        context = self.harness.build_context(self.delivery, self.task.spec)
        args = self.request["args"]
        kwargs = self.request["kwargs"]
        outcomes = (step.before_trace(context, args, kwargs) for step in self.task.spec.steps)
        self.decision.outcome = outcome = next((outcome for outcome in outcomes if outcome is not None), None)
        self.delivery = context.delivery
        if outcome is not None:
            self.harness.report(build_event(self.delivery.arrival, outcome))
            self.send_callbacks(Context(self.request))
        return outcome

    def trace(self, attempted: Completed | Failure | None = None) -> Reply:
        """Run the delivery inside Celery's tracer.

        `attempted` is its result in a shared transaction, in which case the handler is not called again.
        """
        decision = self.decision
        started = time.monotonic()
        delivery = self.delivery
        request = self.request
        decision.attempted = attempted
        if isinstance(attempted, Completed):
            started -= sum(attempted.times or ())
        args = request["args"]
        kwargs = request["kwargs"]
        delay = None
        if delivery.sent_at is not None and delivery.eta is None and not (delivery.relayed or delivery.redelivered):
            delay = max(0.0, time.time() - delivery.sent_at.timestamp())  # the sender's clock may be ahead
        with CURRENT_DELIVERY.set(self):
            _run_in_celery(self.task, request["id"], args, kwargs, request)
            if decision.outcome is None and decision.unrecorded is None:
                # A hook or the result backend raised before the tracer reached the handler.
                own = self.start.request or Context(request, called_directly=False)
                with contextlib.suppress(Unrecorded), as_current(self.task, own):
                    self.decide(args, kwargs)
            if not self.aftermath.has_sent_callbacks:
                self.send_callbacks(Context(request))
            if isinstance(decision.outcome, (Dead, Deferred)):
                self.call_hooks(Context(request), None, traced=False)
            if decision.outcome is None or decision.unrecorded is not None:
                return Reply("unrecorded", str(decision.unrecorded), held=decision.is_held)
            return _reply(decision.outcome, self.handler.error, time.monotonic() - started, delay, decision.is_held)

    def is_turned_away(self, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
        """Settle a message that no hook would follow, before a status that `before_start` writes could stand for ever.

        That is one of a dead job, one that reuses an ID, or a duplicate whose result is unknown. Raises Unrecorded.
        """
        if self.decision.attempted or not may_be_turned_away(self.harness.build_context(self.delivery, self.task.spec)):
            return False
        self.decide(args, kwargs)
        self.decision.is_begun = False  # the tracer has yet to call the task, and gets the outcome from `run`
        match self.decision.outcome:
            case Stale() | Dead(Reason.conflict):
                return True
            case Duplicate(stored):
                return not _has_result(stored)
        return False

    def begins(self, task: object) -> bool:
        """Return whether this call of `task` starts the delivery, as opposed to being a nested call."""
        return self.task is task and not self.decision.is_begun

    def run(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Run the executor, and pass the outcome to the tracer as a return value or an exception."""
        self.decision.is_begun = True
        if self.decision.outcome is None:
            self.decide(args, kwargs)
        self.send_callbacks()
        match self.decision.outcome:
            case Completed() if self.handler.is_ignored:
                raise Ignore
            case Completed(result):
                return result
            case Duplicate() if self.start.error is not None:  # as on Celery, no hook reports a success
                log.warning("before_start raised %r for a duplicate of job %s", self.start.error, self.request["id"])
                raise Ignore
            case Duplicate(stored):
                if not _has_result(stored) and has_success_hook(self.task):
                    raise ResultUnknown
                return step.first_result(stored)
            case Stale() | Dead(Reason.conflict) | Expired():
                raise Ignore
            case Deferred(_, delay, failure):
                raise Retry(failure.message, self.handler.error, when=delay)
            case Dead(reason, _, failure):
                if isinstance(self.handler.error, Exception):
                    raise self.handler.error
                raise build_error(reason, failure)
        raise AssertionError("a delivery that was decided has an outcome")

    def decide(self, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        """Run the executor and set the decision's outcome. Raises Unrecorded."""
        decision = self.decision
        decision.is_begun = True
        if isinstance(attempted := decision.attempted, Completed):
            decision.outcome = attempted
            self.harness.report(build_event(self.delivery.arrival, attempted, sum(attempted.times or ())))
            return
        started = time.perf_counter()
        harness = self.harness
        delivery = self.delivery
        context = harness.build_context(delivery, self.task.spec, {"args": args, "kwargs": kwargs})
        keep = self.encode_result if self.keeps_result else None
        limit = get_enforced_limit(self.task, self.request)
        call = HandlerCall(
            args, kwargs, self.invoke, keep, pool_is_ending, lambda: self._get_hold_timeout(started), limit
        )
        call.is_stopped = self.start.error is not None
        context.decode = partial(decode_arguments, harness.app, delivery.arrival.message)
        try:
            decision.outcome = Executor(context, attempted or call).run()
        except Unrecorded as error:
            decision.unrecorded = error
            raise
        if context.delivery.relayed and not delivery.relayed:
            # A lost connection or a checkpoint gave the job an inbox row, which is deleted after its callbacks.
            self.delivery = replace(delivery, redelivered=True)
        if isinstance(decision.outcome, Dead) and decision.outcome.reason is Reason.crashed:
            self.handler.error = None  # the error belongs to an earlier run, whose connection was lost
        harness.report(build_event(delivery.arrival, decision.outcome, time.perf_counter() - started))

    def send_callbacks(self, request: Context | None = None) -> None:
        """Send the callbacks and store the result. Called once per delivery. `request` defaults to the task's."""
        handler = self.handler
        outcome = self.decision.outcome
        self.aftermath.has_sent_callbacks = True
        if outcome is None:
            return
        needs_result = self.ask_result and not handler.is_ignored
        if isinstance(outcome, Completed) and not needs_result:
            return
        request = self.task.request if request is None else request
        callbacks = Callbacks(self.harness, self.task, self.delivery, request)
        callbacks.job.loaded = handler.loaded
        is_kept = handler.is_result_kept or not isinstance(outcome, Completed)
        is_bystander = not (handler.is_called or self.delivery.suspicious)
        try:
            callbacks.send(outcome, handler.error, is_kept=is_kept, is_bystander=is_bystander)
        except Unpublished as error:
            self.decision.unrecorded = error

    def get_reporter(self) -> Reporter:
        if self._reporter is None:
            if not self.task.spec.status:
                warn_once(f"{self.task.name} calls job.progress(). To see it in harness.status(), set status=True.")
            self._reporter = Reporter(self.harness.database, self.harness.store.stop_requests, self.delivery.key)
        return self._reporter

    def call_hooks(self, request: Context, raised: Exception | None, *, traced: bool = True) -> bool:
        outcome = self.decision.outcome
        if self.aftermath.has_called_hooks or outcome is None:
            return False
        error = raised or self.handler.error
        self.aftermath.has_called_hooks = call_hooks(self.task, request, outcome, error, traced=traced)
        return self.aftermath.has_called_hooks

    def _get_hold_timeout(self, started: float) -> float:
        """Return the seconds to hold the message while PostgreSQL is unavailable.

        This is at most half the remaining time limit, because reaching the limit would use up an attempt.
        """
        self.decision.is_held = True
        hold = self.harness.settings.timeouts.outage_hold
        hard, soft = self.task.request.timelimit or (None, None)
        limits = [limit for limit in (hard or self.task.time_limit, soft or self.task.soft_time_limit) if limit]
        left = min(limits, default=float("inf")) - (time.perf_counter() - started)
        return max(0.0, min(hold, left / 2))

    def encode_result(self, result: Any) -> bytes | None:
        """Return what the fence stores. Empty bytes say that the callbacks need a result which it cannot store."""
        is_withheld = result is not None and ignores_result(self.task, self.request)
        if not self.ask_result and (is_withheld or step.is_surely_larger(result, _MAX_HOOK_RESULT_BYTES)):
            return None
        encoded = b"" if self.handler.is_ignored else step.encode_result(result)
        self.handler.is_result_kept = bool(encoded)
        if self.delivery.has_callbacks:
            return encoded
        return encoded if encoded and (self.ask_result or len(encoded) <= _MAX_HOOK_RESULT_BYTES) else None

    def prepare_result(self, result: Any) -> Any:
        """Convert a handler's return value to JSON types if a result backend or a callback needs that."""
        as_json = self.ask_result and result is not None and self.harness.app.conf.result_serializer == "json"
        return self.task.signature_of_handler.write_result(result) if as_json else result

    def invoke(self, args: tuple[Any, ...], kwargs: dict[str, Any], session: Session, job: Job) -> Any:
        """Call the handler with validated arguments, and remember what it raises."""
        handler = self.handler
        handler.error = None
        handler.is_called = True
        if self.delivery.has_callbacks and (transaction := CURRENT.get()) is not None:
            handler.loaded = transaction.get_loaded_values()
        if self.start.error is not None:
            handler.error = self._explain_start_error(self.start.error)
            raise handler.error
        try:
            return self.prepare_result(self.task.invoke(args, kwargs, session, job))
        except BaseException as error:
            # Its commits stand, so the job is done. With callbacks it would strand them, and remains a failure.
            may_ignore = not (self.task.spec.atomic or self.delivery.has_callbacks)
            handler.is_ignored = may_ignore and isinstance(error, Ignore)
            if handler.is_ignored:
                return None
            if isinstance(error, Ignore) and not error.args:
                error.args = (_IGNORE_ADVICE,)
            handler.error = error
            if handler.after_failure is not None:
                handler.after_failure()
            raise

    def _explain_start_error(self, error: BaseException) -> BaseException:
        """Return the error with which an exception of `before_start` fails the attempt."""
        if self.decision.is_held:  # the hook has probably met the same outage, which must not use an attempt
            waits = NotReady("before_start failed during an outage")
            waits.__cause__ = error
            return waits
        if isinstance(error, Ignore) and not error.args:
            error.args = (_IGNORED_AT_START,)
        return retries.unwrap(error, self.task.default_retry_delay) if isinstance(error, Retry) else error


def get_enforced_limit(task: JobTask, request: dict[str, Any]) -> float | None:
    """Return the job's hard time limit in seconds, if this process is a prefork child and so subject to it."""
    limit = (request.get("timelimit") or (None,))[0] or task.time_limit
    return limit if limit and hasattr(current_process(), "index") else None


def _read(
    received: BrokerMessage, decoded: Any, accepts: Any
) -> tuple[list[Any], dict[str, Any], dict[str, Any], bool] | Failure:
    """Return the message's `(args, kwargs, embed)` and whether it has callbacks, or the reason it is unusable."""
    try:
        args, kwargs, embed = decoded or decode_payload(received.message, accepts)
        if (problem := find_shape_error(args, kwargs, ())) is not None:
            return classify(problem)
        args, kwargs, embed = list(args), dict(kwargs), dict(embed or {})
        if (is_linked := has_callbacks(embed)) or embed.get("errbacks"):
            validate_callbacks(embed)
        return args, kwargs, embed, is_linked
    except Exception as error:
        return Failure(Kind.undecodable, type(error).__name__, str(error))


def _restore_request(request: dict[str, Any], received: BrokerMessage) -> None:
    """Restore the request fields that the parent and the relay hid from Celery."""
    sent = received.message.headers | received.head if received.head else received.message.headers
    request["eta"] = received.marks.get(ETA) or sent.get("eta")
    request["expires"] = sent.get("expires")
    if HANDED_BACK in received.marks:
        request["delivery_info"] = {**(request.get("delivery_info") or {}), "redelivered": True}


def _run_in_celery(task: JobTask, uuid: str, args: Any, kwargs: Any, request: dict[str, Any]) -> None:
    try:
        get_tracer(task)(uuid, args, kwargs, request)
    except BaseException as error:
        if pool_is_ending(error):
            raise
        log.warning("Celery raised %s around job %s; its outcome is unchanged", type(error).__name__, uuid)


def _reply(
    outcome: Outcome, error: BaseException | None, seconds: float, delay: float | None = None, held: bool = False
) -> Reply:
    result = ""
    cause = ""
    times = None
    match outcome:
        case Completed(value):
            result = "None" if value is None else saferepr(value, monitoring.LONGEST)
            times = outcome.times and tuple(outcome.times)
        case Duplicate(stored) if stored is not None:
            result = saferepr(step.first_result(stored), monitoring.LONGEST)
        case Deferred(attempt, _, failure) if attempt or failure.kind is not Kind.retry_later:  # a wait has no cause
            cause = str(failure.kind)
        case Expired():
            return Reply("stale", event=monitoring.monitor_event(outcome, error, result, seconds))
        case Dead(reason):
            cause = str(reason)
    event = monitoring.monitor_event(outcome, error, result, seconds)
    attempt = outcome.attempts if isinstance(outcome, Dead) else getattr(outcome, "attempt", 0)
    now = time.time()
    span = (now - seconds, now) if seconds else None
    failed = (outcome.failure.error_type, outcome.failure.message) if isinstance(outcome, Dead | Deferred) else None
    return Reply(type(outcome).__name__.lower(), "", event, cause, times, delay, held, attempt, span, failed)


def _has_result(stored: object) -> bool:
    return step.is_known_result(step.decode_result(stored))

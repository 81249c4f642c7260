"""Send a job's callbacks after its outcome commits: links, the rest of its chain, its chord, and errbacks.

`Callbacks.send` runs again for every duplicate delivery, because the worker may have died right after the commit.
Callback IDs are deterministic, so the fence deduplicates a callback that is sent twice.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from traceback import format_exception
from typing import Any

from billiard.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded, WorkerLostError
from celery import states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.backends.redis import RedisBackend
from celery.exceptions import TaskRevokedError
from celery.utils.serialization import get_pickleable_exception

from harness.arguments.validation import find_shape_error
from harness.brokers.messages import CANCELLED, REPLAY, SENT_AT, BrokerMessage, decode_payload
from harness.canvas import chords, lost_results, step
from harness.canvas.builtins import MAP
from harness.canvas.correlation import correlated
from harness.canvas.errbacks import failing
from harness.canvas.failed_sends import UnsentRecorder
from harness.canvas.publishing import (
    PERMANENT_ERRORS,
    Incomplete,
    Unpublished,
    call_backend,
    call_with_retry,
    retrying_producer,
)
from harness.canvas.redis_results import mark_as_failure, store_if_absent
from harness.canvas.step import FinishedJob, assign_ids
from harness.core.failpoints import failpoint
from harness.db.errors import DatabaseUnavailable
from harness.delivery.protocol import classify_unowned
from harness.delivery.types import Delivery
from harness.delivery.waits import wake_next
from harness.failures.failure import Failure, Kind, Reason
from harness.outcomes.outcome import Completed, Dead, Deferred, Duplicate, Outcome, Stale
from harness.runtime import Runtime
from harness.store.dead_letter_search import Filter

log = logging.getLogger("harness")


class Callbacks:
    """The callbacks of one delivery. `task` is None if this worker has not registered the task."""

    def __init__(self, harness: Runtime, task: Any, delivery: Delivery, request: Any) -> None:
        self.harness = harness
        self.delivery = delivery
        self.request = request
        self.job = FinishedJob(harness, task, delivery, request)

    def send(
        self, outcome: Outcome, error: BaseException | None = None, *, is_kept: bool = True, is_bystander: bool = False
    ) -> None:
        """Send the callbacks for `outcome`, then clear them from the request so that Celery does not resend them.

        Args:
            outcome: The committed outcome, which no error here can change.
            error: The exception that the handler raised, if any.
            is_kept: Whether the fence stores the result of a job that has just completed.
            is_bystander: The message arrives for the first time, and has not run the handler. If it is a duplicate,
                another message answers for the callbacks.

        Raises:
            Unpublished: A callback is still unsent, so the message must not be acknowledged.
        """
        if isinstance(outcome, Stale | Duplicate):
            for option_step in self._option_steps:
                option_step.after_duplicate(self.job)
        match outcome:
            case Deferred() | Duplicate() | Stale(dead=False) if CANCELLED in self.delivery.arrival.message.headers:
                self._report_cancellation()
                return
            case Deferred() | Stale(dead=False, conflict=False):
                return
            case Stale(dead=False) | Dead(Reason.conflict):
                self._clear_request()  # callbacks and result belong to the job that first used this ID
                return
        is_unsettled = lost_results.is_unsettled(outcome) if isinstance(outcome, Duplicate) else not is_kept
        is_unsettled = is_unsettled and lost_results.needs_result(self.request)
        try:
            with correlated(self.delivery.arrival.correlation_id):
                if is_unsettled and isinstance(outcome, Duplicate) and not is_bystander:
                    self._record_all_unsent(outcome, lost_results.ResultLost())
                match outcome:
                    case Completed(result):
                        if self.request.get(REPLAY):
                            self._fail_chord_if_cancelled()
                        succeed(self.job, result)
                        self._after_result(result, states.SUCCESS)
                    case Duplicate(result, ended):
                        self.job.ended = ended
                        self._fail_chord_if_cancelled()
                        succeed(self.job, step.decode_result(result), is_duplicate=True)
                        if step.is_known_result(known := step.decode_result(result)):
                            self._after_result(known, states.SUCCESS)
                    case Dead(reason, _, failure):
                        cause = error if isinstance(error, Exception) else build_error(reason, failure)
                        fail(self.job, cause, failure.traceback, get_backend_state(reason))
                        self._after_result(cause, get_backend_state(reason), failure.traceback)
                    case Stale():
                        self._resend_errbacks()
        except SoftTimeLimitExceeded as timeout:
            raise Unpublished(f"sending the callbacks of job {self.request.id} hit the soft time limit") from timeout
        except Exception as unexpected:
            log.error("could not send the callbacks of job %s: %s", self.request.id, type(unexpected).__name__)
            self._record_all_unsent(outcome, unexpected)
        finally:
            self._clear_request()
        if is_unsettled and is_bystander:
            return  # the inbox row stays, to bring the job back if the delivery that has the result dies
        if is_unsettled:
            lost_results.settle(self.harness, self.delivery)
        may_have_row = (
            is_unsettled
            or self.delivery.relayed
            or self.delivery.suspicious
            or self.delivery.claim is not None
            or isinstance(outcome, Duplicate)
        )
        if self.delivery.has_callbacks and may_have_row and isinstance(outcome, (Completed, Duplicate)):
            self._remove_row()

    def _report_cancellation(self) -> None:
        """Call the errbacks of a cancelled job whose replay has overtaken this notice. The replay fails its chord."""
        error = TaskRevokedError("cancelled")
        try:
            with correlated(self.delivery.arrival.correlation_id), failing(self.request, error):
                _call_errbacks(self.job, self.request.errbacks, error, "")
        finally:
            self._clear_request()

    def _fail_chord_if_cancelled(self) -> None:
        """Count a member that was once cancelled as failed, before its replay can count as a success."""
        request = self.request
        job = self.delivery.arrival
        harness = self.harness
        if not (request.chord or _chain_is_in_a_chord(request)):
            return
        which = Filter(job_id=job.job_id, consumer=job.consumer, reason=Reason.revoked)
        try:
            with harness.database.begin("read_dead_letter", job.job_id) as session:
                dead_letters = harness.store.dead_letters.find(session, job.service, which, limit=1)
        except DatabaseUnavailable as outage:
            raise Unpublished(f"could not read the dead letter of job {request.id}") from outage
        if not dead_letters:
            return
        backend = self.job.backend
        error = TaskRevokedError(dead_letters[0].error_message)
        if isinstance(backend, RedisBackend):
            unstored = Context(request.__dict__, errbacks=None, ignore_result=True)
            member = FinishedJob(harness, None, self.delivery, unstored)
            member.backend = backend
            fail(member, error, "", states.REVOKED)
        else:  # it looks only at the members' latest results
            description = f"the cancellation of {request.id} for its chord"
            call_with_retry(lambda: chords.mark_cancelled(backend, request, error), self.job.seconds, description)

    def _record_all_unsent(self, outcome: Outcome, unexpected: Exception) -> None:
        """Record all callbacks in one dead letter. Some may already have been sent, so it blocks none of them."""
        request = self.request
        steps = {"callbacks": request.callbacks, "chain": request.chain, "chord": request.chord}
        if not (any(steps.values()) and isinstance(outcome, (Completed, Duplicate))):
            return
        key = self.delivery.key
        combined = {"subtask_type": "everything", "kwargs": steps}
        named = assign_ids(combined, key.consumer, key.job_id, "everything")
        UnsentRecorder(self.harness, self.delivery, "the next steps").record_signature(named, (), unexpected)

    def _resend_errbacks(self) -> None:
        """Resend the errbacks of a dead job, in case the worker that wrote its dead letter died before sending them."""
        request = self.request
        harness = self.harness
        if not (request.errbacks or request.chain or request.chord or self.job.is_stored()):
            return
        try:
            with harness.database.begin("read_dead_letter", self.delivery.key.job_id) as session:
                limit = harness.settings.timeouts.too_old
                dead_letter = harness.store.dead_letters.get_open(session, self.delivery.key, younger=limit)
        except DatabaseUnavailable as error:
            raise Unpublished(f"could not read the dead letter of job {request.id}") from error
        if dead_letter is not None:
            failure = Failure(Kind.permanent, dead_letter.error_type, dead_letter.error_message)
            known = self.job.stored_error() or build_error(dead_letter.reason, failure)
            fail(self.job, known, dead_letter.traceback, get_backend_state(dead_letter.reason))

    def _remove_row(self) -> None:
        """Delete the inbox row now that all callbacks are sent. If this fails, the relay's next dispatch deletes it."""
        harness = self.harness
        failpoint("before_row_removed", self.request.id)
        try:
            context = harness.build_context(replace(self.delivery, has_callbacks=False))
            classify_unowned(context, check_arguments=False)
            wake_next(context)
        except Exception as error:
            log.warning("could not delete the inbox row of job %s: %s", self.request.id, type(error).__name__)
        failpoint("after_row_removed", self.request.id)

    @property
    def _option_steps(self) -> tuple[Any, ...]:
        return tuple(self.job.task.spec.steps) if getattr(self.job.task, "is_job", False) else ()

    def _after_result(self, result: object, state: str, traceback: str | None = None) -> None:
        for option_step in self._option_steps:
            option_step.after_result(self.job, result, state, traceback)

    def _clear_request(self) -> None:
        request = self.request
        request.callbacks = request.errbacks = request.chain = request.chord = None
        request.ignore_result = True


class DeadLettered(Exception):
    """The error reported to Celery for a dead job whose original exception is unavailable."""

    __str__ = Exception.__str__


class LostProcess(DeadLettered, WorkerLostError):
    """The job's process died, or the job exceeded its delivery limit."""


class HardLimit(DeadLettered, TimeLimitExceeded):
    """The job exceeded its hard time limit."""


class WrongArguments(DeadLettered, TypeError):
    """The job's arguments do not match its handler's signature."""


def build_error(reason: str, failure: Failure) -> Exception:
    """Build an exception from a recorded failure, using Celery's own exception type where one applies."""
    if get_backend_state(reason) == states.REVOKED:
        return TaskRevokedError(failure.message)
    # An interrupted external call has the reason `outcome_unknown`, so only the error type identifies the cause.
    by_type = {"TimeLimitExceeded": HardLimit, "WorkerLostError": LostProcess}
    by_reason: dict[str, type[DeadLettered]] = {
        Reason.crashed: LostProcess,
        Reason.invalid_payload: WrongArguments,
    }
    kind = by_type.get(failure.error_type) or by_reason.get(reason, DeadLettered)
    return kind(f"{reason}: {failure.error_type}: {failure.message}")


def get_backend_state(reason: str) -> str:
    """Return the result backend state for a dead letter's reason."""
    return str(states.REVOKED if reason in (Reason.expired, Reason.revoked) else states.FAILURE)


def succeed(job: FinishedJob, result: Any, *, is_duplicate: bool = False) -> None:
    """Send a completed job's callbacks and store its result.

    A callback that can never be sent becomes a dead letter and does not block the others. As in Celery, the job's
    stored state is then FAILURE and its errbacks run, but it still counts towards its chord.

    Args:
        job: The completed job.
        result: Its return value, `NotKept` or `NotSerializable`.
        is_duplicate: True for a duplicate delivery.

    Raises:
        Unpublished: The broker or result backend remained unavailable.
    """
    request = job.request
    if job.task is not None and job.task.name == MAP:
        request.chain = request.chord = None  # these run after the mapped items
    if result is step.NotSerializable and lost_results.needs_result(request):
        log.warning("the result of job %s was not stored, so this message sends only immutable callbacks", request.id)
    errors = [error for error in _send_callbacks(job, result, is_duplicate) if error is not None]
    try:
        if result is step.NotKept and request.chord:
            raise ResultNotKept
        if step.is_known_result(result) and not (errors and not request.chord):
            failpoint("before_store", request.id)
            store_result(job, result, is_duplicate)
            failpoint("after_store", request.id)
            request.chord = None
    except PERMANENT_ERRORS as error:
        log.warning("the result of job %s can't be stored: %s", request.id, type(error).__name__)
        errors.insert(0, error)
        if request.chord:
            _record_unsent_body(job, result, error)
    if errors:
        fail(job, errors[0], "")


class ResultNotKept(Incomplete):
    """A callback needs a result that was not stored, because the job's first message had no callbacks."""

    def __init__(self) -> None:
        super().__init__(
            "its first argument is the job's result, which was not kept: the job's first message had no "
            "callbacks, and its result was not JSON or had no result backend. Send the callback manually, then discard "
            "this dead letter"
        )


def store_result(job: FinishedJob, result: Any, is_duplicate: bool) -> None:
    """Store the result and count the job towards its chord. Raises Unpublished or one of PERMANENT_ERRORS."""
    request = job.request

    def put() -> None:
        if not job.is_stored() or (is_duplicate and job.has_result()):
            return
        if getattr(job.task, "track_started", False) or not store_if_absent(job.backend, request, result):
            job.backend.store_result(request.id, result, states.SUCCESS, request=request)

    if request.chord:
        with job.passing_result(request.chord, job.backend):
            chords.complete_member(job, result, is_duplicate, put)
        return
    job.best_effort(put, PERMANENT_ERRORS)


#: A message sent this long after the job finished is a new message, whatever the clock skew.
_MAX_CLOCK_SKEW = timedelta(days=1)


def _send_callbacks(job: FinishedJob, result: Any, is_duplicate: bool) -> Iterator[Exception | None]:
    """Send each link and the next chain step, yielding its permanent error or None."""
    request = job.request
    if not (request.callbacks or request.chain):
        return
    priority = None
    if job.harness.app.conf.task_inherit_parent_priority:
        priority = (request.delivery_info or {}).get("priority")
    common = {"parent_id": request.id, "root_id": request.root_id or request.id, "priority": priority}
    links = request.callbacks or ()
    since = None
    if job.ended is not None:
        since = max(job.ended, job.delivery.sent_at or job.ended)
        retention = timedelta(seconds=job.harness.settings.timeouts.too_old)
        if since - job.ended > _MAX_CLOCK_SKEW and datetime.now(UTC) - job.ended > retention:
            # The first message already sent these links. Their fences may have been pruned, so they would run again.
            links = ()

    def send(signature: Any, label: str, **options: Any) -> Exception | None:
        def operation(sig: Any) -> None:
            if since is not None:  # lets the receiving worker reject a callback that is too old to deduplicate
                sig.options["headers"] = {**(sig.options.get("headers") or {}), SENT_AT: since.isoformat()}
            if sig.immutable or step.is_known_result(result):
                with job.passing_result(sig):
                    sig.apply_async((result,), **common, **options)
            elif result is step.NotKept:
                raise ResultNotKept

        return job.send(
            signature, label, (result,) if step.is_known_result(result) else (), operation, is_duplicate, **options
        )

    for position, link in enumerate(links):
        yield send(link, f"link {position}")
    if chain := request.chain:
        yield send(chain[-1], "chain", chain=chain[:-1])


def _record_unsent_body(job: FinishedJob, result: Any, error: Exception) -> None:
    """Dead-letter the chord's body. The member completed, so nothing else would show that the body never ran."""
    unsent = UnsentRecorder(job.harness, job.delivery, "the body of the chord")
    unsent.record_signature(dict(job.request.chord), ([result],) if step.is_known_result(result) else (), error)


def fail(job: FinishedJob, error: BaseException, traceback: str, state: str = states.FAILURE) -> None:
    """Fail the rest of the chain and the chord, store the error, call the errbacks. Raises Unpublished."""
    request = job.request
    backend = job.backend
    error = get_pickleable_exception(error) if isinstance(error, Exception) else RuntimeError(repr(error))
    traceback = traceback or "".join(format_exception(error))
    errbacks, request.errbacks = request.errbacks, None
    stored = job.is_stored() or bool(getattr(job.task, "store_errors_even_if_ignored", False))
    chords.assign_chord_errback_ids(request)

    def mark() -> None:
        # Never overwrite a success: a malformed message can carry another task's ID.
        keep = stored and not job.has_result()
        mark_as_failure(backend, request, error, traceback, call_errbacks=False, store_result=keep, state=state)

    with failing(request, error):
        _propagate_failure(job, mark)
        _call_errbacks(job, errbacks, error, traceback)


def _propagate_failure(job: FinishedJob, mark: Callable[[], None]) -> None:
    """Propagate the failure to the rest of the job's chain and to its chord."""
    request = job.request
    if request.chord or _chain_is_in_a_chord(request):
        # Celery sends the body's errbacks only once, so publishing must be retried through an outage.
        description = f"the failure of {request.id} for its chord"
        unsent = UnsentRecorder(job.harness, job.delivery, "an errback of the chord's body")
        with retrying_producer(job.harness.app, job.seconds, description, unsent.record_message):
            call_with_retry(lambda: _log_permanent_errors(job, mark), job.seconds, description)
    else:
        job.best_effort(mark)


def _call_errbacks(job: FinishedJob, errbacks: Any, error: Exception, traceback: str) -> None:
    request = job.request

    def call(named: Any) -> None:
        errback_request = Context(request.__dict__, errbacks=[named], chord=None, chain=None, group=None)
        job.backend.mark_as_failure(request.id, error, traceback, request=errback_request, store_result=False)

    for position, errback in enumerate(errbacks or ()):
        job.send(errback, f"errback {position}", (request.id,), call)


def _log_permanent_errors(job: FinishedJob, operation: Callable[[], None]) -> None:
    try:
        call_backend(operation)
    except PERMANENT_ERRORS as error:
        kind = type(error).__name__
        log.error("the failure of job %s could not be propagated: %s", job.request.id, kind)


def _chain_is_in_a_chord(request: Any) -> bool:
    return any("chord" in options for options in chords.list_chain_options(request))


_EMBEDDED = ("callbacks", "errbacks", "chain", "chord")
_SHAPE: dict[str, tuple[type, ...]] = {
    "task": (str,),
    "args": (list, tuple),
    "kwargs": (Mapping,),
    "options": (Mapping,),
    "subtask_type": (str,),
}


class InvalidCallback(ValueError):
    """A message contains a malformed callback."""


def validate_callbacks(embed: Mapping[str, Any]) -> None:
    """Validate a message's callbacks before its handler runs, while an operator can still fix the message.

    Raises:
        InvalidCallback: A callback is not a well-formed signature.
    """
    for name in ("callbacks", "errbacks", "chain"):
        steps = embed.get(name)
        if not steps:
            continue
        if not isinstance(steps, (list, tuple)):
            raise InvalidCallback(f"`{name}` must be a list of signatures, got {type(steps).__name__}")
        for position, one in enumerate(steps):
            _validate_signature(one, f"{name}[{position}]")
    if embed.get("chord"):
        _validate_signature(embed["chord"], "chord")


def _validate_signature(step: Any, where: str) -> None:
    if not isinstance(step, Mapping):
        raise InvalidCallback(f"`{where}` must be a signature, got {type(step).__name__}")
    for name, kinds in _SHAPE.items():
        if step.get(name) is not None and not isinstance(step[name], kinds):
            raise InvalidCallback(f"`{where}.{name}` must be a {kinds[0].__name__}, got {type(step[name]).__name__}")
    if not step.get("task"):
        raise InvalidCallback(f"`{where}` has no task name")


def has_callbacks(embed: Mapping[str, Any]) -> bool:
    """Return whether the message has a link, chain or chord."""
    return any(map(embed.get, ("callbacks", "chain", "chord")))


def ignores_result(task: Any, request: Mapping[str, Any]) -> bool:
    """Return whether the task or this request asks that its result is not stored."""
    ignored = request.get("ignore_result")
    return bool(task.ignore_result if ignored is None else ignored)


def stores_result(task: Any, request: Mapping[str, Any]) -> bool:
    """Return whether the result backend receives the result of this request."""
    return not isinstance(task.backend, DisabledBackend) and not ignores_result(task, request)


def build_request(received: BrokerMessage, accept: Any) -> Context | None:
    """Build a best-effort request for a message whose handler will not run, or return None if it has no ID.

    `accept` lists the content types that may be decoded.
    """
    job_id = received.header("id")
    if not isinstance(job_id, str) or not job_id:
        return None
    args = ()
    kwargs = {}
    embed = {}
    try:
        payload = decode_payload(received.message, accept)
        if isinstance(payload, Mapping):
            payload = payload.get("args") or (), payload.get("kwargs") or {}, payload
        if find_shape_error(payload[0], payload[1], ()) is None:
            args, kwargs = payload[:2]
        embed = {key: _valid_or_none(key, payload[2].get(key)) for key in _EMBEDDED}
    except Exception:  # the body may be undecodable or of any shape, and its headers still name the job
        pass
    headers = {key: value for key, value in received.message.headers.items() if isinstance(key, str)}
    own = {
        "id": job_id,
        "task": received.header("task"),
        "args": args,
        "kwargs": kwargs,
        "delivery_info": {},
        "is_eager": False,
    }
    return Context(headers, **own, **embed)


def _valid_or_none(name: str, steps: Any) -> Any:
    """Return `steps`, or None if any is malformed."""
    try:
        validate_callbacks({name: steps})
    except InvalidCallback:
        return None
    return steps

"""The next steps of a job, sent after its commit: links, the rest of its chain, errbacks, its stored result.

Begin with `NextSteps.follow`. It runs again at every further delivery, because the worker may have died after the
commit. A step has the same id each time, so that a step that is sent twice is a duplicate.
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
from celery.exceptions import TaskRevokedError
from celery.utils.serialization import get_pickleable_exception

from harness.brokers.messages import SENT_AT, BrokerMessage, payload_of
from harness.canvas import chords, redis_chords, step
from harness.canvas.correlation import correlated
from harness.canvas.errbacks import failing
from harness.canvas.map import MAP
from harness.canvas.publishing import HOPELESS, Incomplete, Unpublished, held_producer, hold, plainly
from harness.canvas.step import FinishedJob, name_steps
from harness.canvas.unsent import UnsentStep
from harness.core.failpoints import failpoint
from harness.core.failure import Failure, Kind, Reason
from harness.core.outcome import Completed, Dead, Deferred, Duplicate, Outcome, Stale
from harness.core.validation import wrong_shape
from harness.db.errors import DatabaseUnavailable
from harness.delivery.protocol import settle
from harness.delivery.types import Delivery
from harness.delivery.waits import wake_next
from harness.runtime import Runtime

log = logging.getLogger("harness")


class NextSteps:
    """The next steps of one job. `task` is None where this worker does not know it."""

    def __init__(self, harness: Runtime, task: Any, delivery: Delivery, request: Any) -> None:
        self.harness, self.delivery, self.request = harness, delivery, request
        self.job = FinishedJob(harness, task, delivery, request)

    def follow(self, outcome: Outcome, error: BaseException | None = None) -> None:
        """Send the next steps of `outcome`; `error` is what the handler raised. Raises Unpublished.

        Nothing else that goes wrong here changes the outcome. The request is cleared, because Celery's tracer would
        send the steps a second time.
        """
        if isinstance(outcome, Deferred) or outcome == Stale(dead=False):
            return
        if outcome == Stale(conflict=True) or (isinstance(outcome, Dead) and outcome.reason is Reason.conflict):
            self._clear_request()  # the next steps and the result belong to the other job of this id
            return
        try:
            with correlated(self.delivery.arrival.correlation_id):
                match outcome:
                    case Completed(result):
                        succeed(self.job, result)
                    case Duplicate(result, ended):
                        self.job.ended = ended
                        succeed(self.job, step.kept_result(result), again=True)
                    case Dead(reason, _, failure):
                        cause = error if isinstance(error, Exception) else error_of(reason, failure)
                        fail(self.job, cause, failure.traceback, state_of(reason))
                    case Stale():
                        self._fail_again()
        except SoftTimeLimitExceeded as late:
            raise Unpublished(f"the next steps of job {self.request.id} took too long") from late
        except Exception as wrong:
            log.error("the next steps of job %s went wrong: %s", self.request.id, type(wrong).__name__)
            self._write_all_unsent(outcome, wrong)
        finally:
            self._clear_request()
        may_have_row = (
            self.delivery.relayed
            or self.delivery.suspicious
            or self.delivery.claim is not None
            or isinstance(outcome, Duplicate)
        )
        if self.delivery.has_next_steps and may_have_row and isinstance(outcome, (Completed, Duplicate)):
            self._remove_row()

    def _write_all_unsent(self, outcome: Outcome, wrong: Exception) -> None:
        """After an unforeseen error one dead letter has all steps; some may have been sent. Raises Unpublished."""
        request = self.request
        steps = {"callbacks": request.callbacks, "chain": request.chain, "chord": request.chord}
        if not (any(steps.values()) and isinstance(outcome, (Completed, Duplicate))):
            return
        key = self.delivery.key
        all_of_it = {"subtask_type": "everything", "kwargs": steps}
        named = name_steps(all_of_it, key.consumer, key.job_id, "everything")
        UnsentStep(self.harness, self.delivery, self.job.seconds, "the next steps").of_signature(named, (), wrong)

    def _fail_again(self) -> None:
        """A further delivery of a dead job: whoever wrote the dead letter may have died before it sent the errbacks."""
        request, harness = self.request, self.harness
        if not (request.errbacks or request.chain or request.chord or self.job.is_stored()):
            return
        try:
            with harness.database.begin("read_dead_letter", self.delivery.key.job_id) as session:
                limit = harness.settings.limits.too_old
                letter = harness.store.dead_letters.open_of(session, self.delivery.key, younger=limit)
        except DatabaseUnavailable as error:
            raise Unpublished(f"the dead letter of job {request.id} can't be read") from error
        if letter is not None:
            failure = Failure(Kind.permanent, letter.error_type, letter.error_message)
            known = self.job.stored_error() or error_of(letter.reason, failure)
            fail(self.job, known, letter.traceback, state_of(letter.reason))

    def _remove_row(self) -> None:
        """Nothing is left to be sent. Where this fails, the relay dispatches the row again, and that delivery does."""
        harness = self.harness
        failpoint("before_row_removed", self.request.id)
        try:
            context = harness.build_context(replace(self.delivery, has_next_steps=False))
            settle(context, check_arguments=False)
            wake_next(context)
        except Exception as error:
            log.warning("the inbox row of job %s stays for now: %s", self.request.id, type(error).__name__)
        failpoint("after_row_removed", self.request.id)

    def _clear_request(self) -> None:
        request = self.request
        request.callbacks = request.errbacks = request.chain = request.chord = None
        request.ignore_result = True


class DeadLettered(Exception):
    """Celery gets this for a dead job whose error was no ordinary exception, or is not at hand any more."""

    __str__ = Exception.__str__


class LostProcess(DeadLettered, WorkerLostError):  # type: ignore[misc]
    """The job's process died, or it was delivered too often. An `except WorkerLostError` takes it, too."""


class HardLimit(DeadLettered, TimeLimitExceeded):  # type: ignore[misc]
    """The job was at work beyond its hard time limit. An `except TimeLimitExceeded` takes it, too."""


class WrongArguments(DeadLettered, TypeError):
    """The job's arguments do not fit its handler. An `except TypeError` takes it, too."""


def error_of(reason: str, failure: Failure) -> Exception:
    """The error of a dead job whose handler raised none, or none that is at hand: Celery's own, where it has one."""
    if state_of(reason) == states.REVOKED:
        revoked: Exception = TaskRevokedError(failure.message)
        return revoked
    # A call that was cut off is `outcome_unknown`: only the error's type says what has ended it.
    by_type = {"TimeLimitExceeded": HardLimit, "WorkerLostError": LostProcess}
    by_reason: dict[str, type[DeadLettered]] = {
        Reason.crashed: LostProcess,
        Reason.invalid_payload: WrongArguments,
    }
    kind = by_type.get(failure.error_type) or by_reason.get(reason, DeadLettered)
    return kind(f"{reason}: {failure.error_type}: {failure.message}")


def state_of(reason: str) -> str:
    """The state of a dead job in Celery's result backend."""
    return str(states.REVOKED if reason in (Reason.expired, Reason.revoked) else states.FAILURE)


def succeed(job: FinishedJob, result: Any, *, again: bool = False) -> None:
    """Send the next steps of a job that is done and store its result. `again`: for a duplicate, when all may be done.

    Raises Unpublished. A step that can never be sent is a dead letter of its own and does not hold up the others. As
    with Celery the job's stored state is then a failure, and its errbacks are called; its part in a chord counts.
    """
    request = job.request
    if job.task is not None and job.task.name == MAP:
        request.chain = request.chord = None  # they come after its items
    if result is step.HandedOn and (request.callbacks or request.chain or request.chord):
        log.error("the result of job %s has no form as JSON: only what needs none is sent again", request.id)
    errors = [error for error in _send_steps(job, result, again) if error is not None]
    try:
        if result is step.NotKept and request.chord:
            raise ResultNotKept
        if step.is_known_result(result) and not (errors and not request.chord):
            failpoint("before_store", request.id)
            store_result(job, result, again)
            failpoint("after_store", request.id)
            request.chord = None
    except HOPELESS as error:
        log.warning("the result of job %s can't be stored: %s", request.id, type(error).__name__)
        errors.insert(0, error)
        if request.chord:
            _write_body_unsent(job, result, error)
    if errors:
        fail(job, errors[0], "")


class ResultNotKept(Incomplete):
    """A step takes the result of a job, which was not kept: the message that the job ran from had no next steps."""

    def __init__(self) -> None:
        super().__init__(
            "its first argument is the job's result, which was not kept: the message that the job ran from had no next "
            "step, and there is no result backend. Find out the result and send the step yourself; then discard this"
        )


def store_result(job: FinishedJob, result: Any, again: bool) -> None:
    """Store the result, and return the part of a chord's member. Raises Unpublished, and what is HOPELESS."""
    request = job.request

    def put() -> None:
        if job.is_stored() and not (again and job.has_result()):
            job.backend.store_result(request.id, result, states.SUCCESS, request=request)

    if request.chord:
        chords.return_part(job, result, again, put)
        return
    job.by_the_way(put, HOPELESS)


#: By more than this no two clocks differ: what was sent so long after a job's end is another message.
_CLOCKS = timedelta(days=1)


def _send_steps(job: FinishedJob, result: Any, again: bool) -> Iterator[Exception | None]:
    """One after the other; yields the error of each that can't be sent, else None."""
    request = job.request
    priority = None
    if job.harness.app.conf.task_inherit_parent_priority:
        priority = (request.delivery_info or {}).get("priority")
    common = {"parent_id": request.id, "root_id": request.root_id or request.id, "priority": priority}
    links, since = request.callbacks or (), None
    if job.ended is not None:
        since = max(job.ended, job.delivery.sent_at or job.ended)
        forgotten = timedelta(seconds=job.harness.settings.limits.too_old)
        if since - job.ended > _CLOCKS and datetime.now(UTC) - job.ended > forgotten:
            # Another message, long after the job. Its links went out with the first one, under ids that follow from the
            # job's, and would run again.
            links = ()

    def send(signature: Any, which: str, **options: Any) -> Exception | None:
        def do(made: Any) -> None:
            if since is not None:  # so old is the step, and its worker may not be able to tell whether it ran
                made.options["headers"] = {**(made.options.get("headers") or {}), SENT_AT: since.isoformat()}
            if made.immutable or step.is_known_result(result):
                made.apply_async((result,), **common, **options)
            elif result is step.NotKept:
                raise ResultNotKept

        return job.send(signature, which, (result,) if step.is_known_result(result) else (), do, again, **options)

    for position, link in enumerate(links):
        yield send(link, f"link {position}")
    if chain := request.chain:
        yield send(chain[-1], "chain", chain=chain[:-1])


def _write_body_unsent(job: FinishedJob, result: Any, error: Exception) -> None:
    """The chord fails over a part whose job is done: else nothing would show that its body never ran."""
    unsent = UnsentStep(job.harness, job.delivery, job.seconds, "the body of the chord")
    unsent.of_signature(dict(job.request.chord), ([result],) if step.is_known_result(result) else (), error)


def fail(job: FinishedJob, error: BaseException, traceback: str, state: str = states.FAILURE) -> None:
    """Fail the rest of the chain and the chord, store the error, call the errbacks. Raises Unpublished."""
    request, backend = job.request, job.backend
    error = get_pickleable_exception(error) if isinstance(error, Exception) else RuntimeError(repr(error))
    traceback = traceback or "".join(format_exception(error))
    errbacks, request.errbacks = request.errbacks, None
    stored = job.is_stored() or bool(getattr(job.task, "store_errors_even_if_ignored", False))
    chords.name_bodies(request)

    def mark() -> None:
        # A success under this id may be another consumer's, because a message without a task may carry any id.
        keep = stored and not job.has_result()
        if request.chord and not redis_chords.prepare_count(backend, request, state):
            request.chord = None
        said: dict[str, Any] = {"request": request, "store_result": keep, "state": state}
        backend.mark_as_failure(request.id, error, traceback, call_errbacks=False, **said)

    with failing(request, error):
        _pass_on(job, mark)
        for position, errback in enumerate(errbacks or ()):
            _call_errback(job, errback, f"errback {position}", error, traceback)


def _pass_on(job: FinishedJob, mark: Callable[[], None]) -> None:
    """Fail what waits for the job: the rest of its chain, its chord."""
    request = job.request
    if request.chord or _chain_is_in_a_chord(request):
        # Celery sends the errbacks of the chord's body in there, once: what can't be sent now has to be held.
        what = f"the failure of {request.id} for its chord"
        unsent = UnsentStep(job.harness, job.delivery, job.seconds, "an errback of the chord's body")
        with held_producer(job.harness.app, job.seconds, what, unsent.of_publish):
            hold(lambda: _unless_hopeless(job, mark), job.seconds, what)
    else:
        job.by_the_way(mark)


def _call_errback(job: FinishedJob, errback: Any, which: str, error: Exception, traceback: str) -> None:
    request = job.request

    def call(named: Any) -> None:
        alone = Context(request.__dict__, errbacks=[named], chord=None, chain=None, group=None)
        job.backend.mark_as_failure(request.id, error, traceback, request=alone, store_result=False)

    job.send(errback, which, (request.id,), call)


def _unless_hopeless(job: FinishedJob, do: Callable[[], None]) -> None:
    try:
        plainly(do)
    except HOPELESS as error:
        kind = type(error).__name__
        log.error("the failure of job %s could not be passed on: %s", job.request.id, kind)


def _chain_is_in_a_chord(request: Any) -> bool:
    chain = request.chain if isinstance(request.chain, (list, tuple)) else ()
    return any(isinstance(step, dict) and "chord" in step.get("options", {}) for step in chain)


# What a message says of its job's next steps, read before the work.


_EMBEDDED = ("callbacks", "errbacks", "chain", "chord")
_SHAPE: dict[str, tuple[type, ...]] = {
    "task": (str,),
    "args": (list, tuple),
    "kwargs": (Mapping,),
    "options": (Mapping,),
    "subtask_type": (str,),
}


class WrongStep(ValueError):
    """A message names a next step that could never be sent."""


def check_steps(embed: Mapping[str, Any]) -> None:
    """Raise WrongStep for next steps of a wrong shape.

    This is checked before the work. Nothing is done yet, and the message is a dead letter that an operator can mend.
    """
    for name in ("callbacks", "errbacks", "chain"):
        steps = embed.get(name)
        if not steps:
            continue
        if not isinstance(steps, (list, tuple)):
            raise WrongStep(f"`{name}` is no list of signatures, but {type(steps).__name__}")
        for position, one in enumerate(steps):
            _check_step(one, f"{name}[{position}]")
    if embed.get("chord"):
        _check_step(embed["chord"], "chord")


def _check_step(step: Any, where: str) -> None:
    if not isinstance(step, Mapping):
        raise WrongStep(f"`{where}` is no signature, but {type(step).__name__}")
    for name, kinds in _SHAPE.items():
        if step.get(name) is not None and not isinstance(step[name], kinds):
            raise WrongStep(f"`{where}.{name}` is of the wrong type: {type(step[name]).__name__}")
    if not step.get("task"):
        raise WrongStep(f"`{where}` names no task")


def has_next_steps(embed: Mapping[str, Any]) -> bool:
    """Has the job next steps when it is done?"""
    return bool(embed.get("callbacks") or embed.get("chain") or embed.get("chord"))


def asks_result(task: Any, request: Mapping[str, Any], embed: Mapping[str, Any]) -> bool:
    """May a duplicate need the result, for the next steps or for the result backend?"""
    if has_next_steps(embed):
        return True
    ignored = request.get("ignore_result")
    return not (task.ignore_result if ignored is None else ignored) and not isinstance(task.backend, DisabledBackend)


def request_of(received: BrokerMessage, accept: Any) -> Context | None:
    """The request of a message that no handler runs, as far as it can be read; None where it has no id of its own.

    `accept`: the content types that are read, as `Harness.accepts` has them.
    """
    job_id = received.header("id")
    if not isinstance(job_id, str) or not job_id:
        return None
    args, kwargs, embed = (), {}, {}
    try:
        payload = payload_of(received.message, accept)
        if isinstance(payload, Mapping):
            payload = payload.get("args") or (), payload.get("kwargs") or {}, payload
        if wrong_shape(payload[0], payload[1], ()) is None:
            args, kwargs = payload[:2]
        embed = {key: _sound_steps(key, payload[2].get(key)) for key in _EMBEDDED}
    except Exception:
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


def _sound_steps(name: str, steps: Any) -> Any:
    """The steps; None for those that could never be sent."""
    try:
        check_steps({name: steps})
    except WrongStep:
        return None
    return steps

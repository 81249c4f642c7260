"""Count each chord member once, and make sure the body is sent.

Celery's result backend counts the members and then sends the body. If the worker dies or the broker fails in between,
the member's next delivery sends it. See `complete_member`.
"""

import functools
import time
from collections.abc import Callable
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from celery.backends.base import BaseKeyValueStoreBackend
from celery.backends.redis import RedisBackend
from celery.canvas import Signature, maybe_signature
from celery.exceptions import TaskRevokedError
from celery.states import REVOKED, SUCCESS

from harness.arguments.message import Message
from harness.brokers.messages import CORRELATION
from harness.canvas.chord_marks import store_marks, with_marks
from harness.canvas.failed_sends import UnsentRecorder
from harness.canvas.publishing import PERMANENT_ERRORS, Unpublished, call_with_retry, retrying_producer
from harness.canvas.step import FinishedJob, assign_errback_ids
from harness.core.failpoints import failpoint
from harness.delivery.types import Delivery
from harness.runtime import Runtime, is_job
from harness.store.inbox import Arrival, outside_consumer

#: Seconds to wait beyond the expiry of another worker's claim.
_CLAIM_MARGIN = 5.0
#: Seconds between polls while another worker holds the claim to send the body.
_POLL_INTERVAL = 0.5


def complete_member(job: FinishedJob, result: Any, is_duplicate: bool, store: Callable[[], None]) -> None:
    """Count a completed member, and send the body if it was the last one. An unsendable body becomes a dead letter.

    Args:
        job: The completed member.
        result: Its return value.
        is_duplicate: True for a duplicate delivery, which may already have been counted.
        store: Writes the result to the result backend.

    Raises:
        Unpublished: The broker or result backend remained unavailable.
    """
    backend = job.backend
    request = job.request
    seconds = job.seconds
    description = f"the result of {request.id} for its chord"
    assign_chord_errback_ids(request)
    body = _wrap_body(job)

    def part() -> bool:
        """Count the member. Return False if another worker is sending the body."""
        if is_duplicate and _uses_bare_counter(backend) and backend.get_state(request.id) == SUCCESS:
            return True  # probably counted already; counting twice would send the body too early
        store_marks(backend, request, result)
        store()
        backend.on_chord_part_return(request, SUCCESS, result)
        return not (is_duplicate and is_claimed(backend, request.group))

    deadline = time.monotonic() + get_claim_timeout(backend, body) + seconds if is_duplicate else 0.0
    errbacks = UnsentRecorder(job.harness, job.delivery, "an errback of the chord's body")
    with retrying_producer(job.harness.app, seconds, description, errbacks.record_message):
        while not call_with_retry(part, seconds, description):
            if time.monotonic() > deadline:
                raise Unpublished(f"timed out waiting for another worker to send the body of chord {request.group}")
            time.sleep(_POLL_INTERVAL)


def list_chain_options(request: Any) -> list[Any]:
    """Return the options of the steps that follow a job in its chain."""
    chain = request.chain if isinstance(request.chain, (list, tuple)) else ()
    return [step.get("options", {}) for step in chain if isinstance(step, dict)]


def assign_chord_errback_ids(request: Any) -> None:
    """Assign deterministic IDs to the errbacks of every chord that would fail with this job."""
    for body in (request.chord, *(options.get("chord") for options in list_chain_options(request))):
        if isinstance(body, dict):
            assign_errback_ids(body)


def mark_cancelled(backend: Any, request: Any, error: TaskRevokedError) -> None:
    """Store a cancellation for each chord that the job is part of. Its replay overwrites the job's own result."""
    for options in ({"chord": request.chord, "group_id": request.group}, *list_chain_options(request)):
        if options.get("chord") and options.get("group_id"):
            backend.store_result(_get_cancellation_id(options["group_id"]), error, REVOKED)


def refuse_if_cancelled(backend: Any, group: str, body: Any) -> None:
    """Make `body.delay` raise if `mark_cancelled` has marked its chord. Celery then fails the body."""
    send = body.delay

    def delay(*args: Any) -> Any:
        if backend.get_state(_get_cancellation_id(group)) == REVOKED:
            raise TaskRevokedError(f"a member of chord {group} was cancelled")
        return send(*args)

    body.delay = delay


def _get_cancellation_id(group: str) -> str:
    return str(uuid5(NAMESPACE_OID, f"{group}/cancelled"))


def _uses_bare_counter(backend: Any) -> bool:
    """Return whether the backend uses a bare counter, which cannot recognize a duplicate member."""
    return (
        isinstance(backend, BaseKeyValueStoreBackend)
        and bool(backend.implements_incr)
        and not isinstance(backend, RedisBackend)
    )


def _wrap_body(job: FinishedJob) -> Any:
    """Replace the request's chord body with a signature whose `delay` retries until it is published."""
    backend = job.backend
    request = job.request
    seconds = job.seconds
    body = request.chord = maybe_signature(request.chord, app=backend.app)
    send = body.apply_async

    def delay(*args: Any, **kwargs: Any) -> None:
        description = f"the body of chord {request.group}"
        unsent = UnsentRecorder(job.harness, job.delivery, "the body of the chord")
        try:
            with retrying_producer(job.harness.app, seconds, description, unsent.record_message) as producer:
                failpoint("before_send", request.group)
                call_with_retry(
                    lambda: send(with_marks(backend, request.group, body, args), kwargs), seconds, description
                )
                failpoint("after_send", request.group)
        except PERMANENT_ERRORS as error:
            unsent.record_signature(dict(body), args, error)
            raise
        except Unpublished:
            release_body(backend, request.group)
            raise
        if producer.permanent_error is not None:
            raise producer.permanent_error  # Celery calls the body's errbacks

    body.delay = delay
    return body


# Celery's Redis result backend lets one worker publish a chord's body, under a claim that expires.


def release_body(backend: Any, group: str) -> None:
    """Keep Celery from deleting a chord whose body was not published, so that the next delivery publishes it."""
    if isinstance(backend, RedisBackend):
        backend.client.delete(backend.get_key_for_group(group, ".c"))


def is_claimed(backend: Any, group: str) -> bool:
    """Return whether another worker holds the claim to publish the body. A dead worker's claim expires."""
    if not isinstance(backend, RedisBackend):
        return False
    claim = backend.client.get(backend.get_key_for_group(group, ".c"))
    return claim not in (None, b"done", "done") and bool(backend.client.exists(backend.get_key_for_group(group, ".s")))


def get_claim_timeout(backend: Any, body: Any) -> float:
    """Return the seconds after which another worker's claim on the body has certainly expired."""
    if not isinstance(backend, RedisBackend):
        return 0.0
    join_timeout = backend.app.conf.result_chord_join_timeout or 5.0
    return float(backend._chord_publish_claim_expires(max(5, int(join_timeout * 2)), body)) + _CLAIM_MARGIN


# For result backends without native chord support, Celery's `chord_unlock` task sends the body. That task is
# acknowledged early and never redelivered, so if the body is a job, publishing is retried in place and the body is
# dead-lettered if that fails.


TASK = "celery.chord_unlock"


class BodyUnsent(Exception):
    """The body was dead-lettered. Celery marks it as failed and calls its errbacks."""


def unlock(harness: Runtime, task: Any, original: Callable[..., Any], group: Any, body: Any, *a: Any, **kw: Any) -> Any:
    """Run `celery.chord_unlock`, whose function is `original`."""
    sig = maybe_signature(body, app=harness.app)
    known = harness.app.tasks.get(getattr(sig, "task", None))
    if type(sig) is Signature and is_job(known):
        sig.delay = functools.partial(_send, harness, task.request, group, sig)
    refuse_if_cancelled(task.backend, group, sig)
    return original(group, sig, *a, **kw)


def _send(harness: Runtime, request: Any, group: Any, body: Any, *args: Any) -> None:
    seconds = harness.settings.timeouts.outage_hold
    description = f"the body of chord {group}"
    unsent = UnsentRecorder(harness, _delivery(harness, request), description)
    try:
        with retrying_producer(harness.app, seconds, description, unsent.record_message) as producer:
            call_with_retry(lambda: body.apply_async(args), seconds, description)
    except PERMANENT_ERRORS as error:
        unsent.record_signature(dict(body), args, error)
        raise
    except Unpublished as error:
        unsent.record_signature(dict(body), args, BodyUnsent(str(error)))
        raise BodyUnsent(str(error)) from error
    if producer.permanent_error is not None:
        raise producer.permanent_error


def _delivery(harness: Runtime, request: Any) -> Delivery:
    service = harness.settings.service
    details = getattr(request, CORRELATION, None) or (request.headers or {}).get(CORRELATION)
    correlation = details if isinstance(details, str) else None
    nothing = Message(b"", None, None, {}, {}, "")
    arrival = Arrival(service, outside_consumer(service, TASK), TASK, request.id, nothing, correlation_id=correlation)
    return Delivery(arrival, worker=request.hostname or "")

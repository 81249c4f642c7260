"""Count each chord member once, and make sure the body is sent.

Celery's result backend counts the members and then sends the body. If the worker dies or the broker fails in between,
the member's next delivery sends it. See `return_part`.
"""

import functools
import time
from collections.abc import Callable
from typing import Any

from celery.backends.base import BaseKeyValueStoreBackend
from celery.backends.redis import RedisBackend
from celery.canvas import Signature, maybe_signature
from celery.states import SUCCESS

from harness.brokers.messages import CORRELATION
from harness.canvas import redis_chords
from harness.canvas.publishing import PERMANENT_ERRORS, Unpublished, held_producer, hold
from harness.canvas.step import FinishedJob, name_errbacks
from harness.canvas.unsent import UnsentStep
from harness.core.failpoints import failpoint
from harness.core.message import Message
from harness.delivery.types import Delivery
from harness.runtime import Runtime
from harness.store.inbox import Arrival, consumer_of

#: Seconds between polls while another worker holds the claim to send the body.
_POLL_INTERVAL = 0.5


def return_part(job: FinishedJob, result: Any, again: bool, store: Callable[[], None]) -> None:
    """Count a completed member, and send the body if it was the last one. An unsendable body becomes a dead letter.

    Args:
        job: The completed member.
        result: Its return value.
        again: True for a duplicate delivery, which may already have been counted.
        store: Writes the result to the result backend.

    Raises:
        Unpublished: The broker or result backend remained unavailable.
    """
    backend, request, seconds = job.backend, job.request, job.seconds
    what = f"the result of {request.id} for its chord"
    name_bodies(request)
    body = _held_body(job)

    def part() -> bool:
        """Count the member. Return False if another worker is sending the body."""
        if again and _uses_bare_counter(backend) and backend.get_state(request.id) == SUCCESS:
            return True  # probably counted already; counting twice would send the body too early
        store()
        if redis_chords.prepare_count(backend, request, SUCCESS):
            backend.on_chord_part_return(request, SUCCESS, result)
        return not (again and redis_chords.is_claimed(backend, request.group))

    deadline = time.monotonic() + redis_chords.get_claim_timeout(backend, body) + seconds if again else 0.0
    errbacks = UnsentStep(job.harness, job.delivery, seconds, "an errback of the chord's body")
    with held_producer(job.harness.app, seconds, what, errbacks.record_message):
        while not hold(part, seconds, what):
            if time.monotonic() > deadline:
                raise Unpublished(f"timed out waiting for another worker to send the body of chord {request.group}")
            time.sleep(_POLL_INTERVAL)


def name_bodies(request: Any) -> None:
    """Assign deterministic IDs to the errbacks of every chord that would fail with this job."""
    chain = request.chain if isinstance(request.chain, (list, tuple)) else ()
    bodies = [request.chord, *(step.get("options", {}).get("chord") for step in chain if isinstance(step, dict))]
    for body in bodies:
        if isinstance(body, dict):
            name_errbacks(body)


def _uses_bare_counter(backend: Any) -> bool:
    """Return whether the backend uses a bare counter, which cannot recognize a duplicate member."""
    return (
        isinstance(backend, BaseKeyValueStoreBackend)
        and bool(backend.implements_incr)
        and not isinstance(backend, RedisBackend)
    )


def _held_body(job: FinishedJob) -> Any:
    """Replace the request's chord body with a signature whose `delay` retries until it is published."""
    backend, request, seconds = job.backend, job.request, job.seconds
    body = request.chord = maybe_signature(request.chord, app=backend.app)
    send = body.apply_async

    def delay(*args: Any, **kwargs: Any) -> None:
        what = f"the body of chord {request.group}"
        unsent = UnsentStep(job.harness, job.delivery, seconds, "the body of the chord")
        try:
            with held_producer(job.harness.app, seconds, what, unsent.record_message) as producer:
                failpoint("before_send", request.group)
                hold(lambda: send(args, kwargs), seconds, what)
                failpoint("after_send", request.group)
        except PERMANENT_ERRORS as error:
            unsent.record_signature(dict(body), args, error)
            raise
        except Unpublished:
            redis_chords.release_body(backend, request.group)
            raise
        if producer.given_up is not None:
            raise producer.given_up  # Celery calls the body's errbacks

    body.delay = delay
    return body


# For result backends without native chord support, Celery's `chord_unlock` task sends the body. That task is
# acknowledged early and never redelivered, so if the body is a job, publishing is retried in place and the body is
# dead-lettered if that fails.


TASK = "celery.chord_unlock"


class BodyUnsent(Exception):
    """The body was dead-lettered. Celery marks it as failed and calls its errbacks."""


def install_chord_unlock(harness: Runtime) -> None:
    """Wrap `celery.chord_unlock` when the app is finalized, before a worker builds its tracers."""

    def wrap(sender: Any = None, **_: Any) -> None:
        task = harness.app.tasks.get(TASK)
        if task is not None and not isinstance(task.run, functools.partial):
            task.run = functools.partial(_unlock, harness, task, task.run)

    harness.app.on_after_finalize.connect(wrap, weak=False)
    if harness.app.finalized:
        wrap()


def _unlock(
    harness: Runtime, task: Any, original: Callable[..., Any], group: Any, body: Any, *a: Any, **kw: Any
) -> Any:
    made = maybe_signature(body, app=harness.app)
    known = harness.app.tasks.get(getattr(made, "task", None))
    if type(made) is Signature and getattr(known, "is_job", False):
        made.delay = functools.partial(_send, harness, task.request, group, made)
    return original(group, made, *a, **kw)


def _send(harness: Runtime, request: Any, group: Any, body: Any, *args: Any) -> None:
    seconds = harness.settings.limits.outage_hold
    what = f"the body of chord {group}"
    unsent = UnsentStep(harness, _delivery(harness, request), seconds, what)
    try:
        with held_producer(harness.app, seconds, what, unsent.record_message) as producer:
            hold(lambda: body.apply_async(args), seconds, what)
    except PERMANENT_ERRORS as error:
        unsent.record_signature(dict(body), args, error)
        raise
    except Unpublished as error:
        unsent.record_signature(dict(body), args, BodyUnsent(str(error)))
        raise BodyUnsent(str(error)) from error
    if producer.given_up is not None:
        raise producer.given_up


def _delivery(harness: Runtime, request: Any) -> Delivery:
    service = harness.settings.service
    details = getattr(request, CORRELATION, None) or (request.headers or {}).get(CORRELATION)
    correlation = details if isinstance(details, str) else None
    nothing = Message(b"", None, None, {}, {}, "")
    arrival = Arrival(service, consumer_of(service, TASK), TASK, request.id, nothing, correlation_id=correlation)
    return Delivery(arrival, worker=request.hostname or "")

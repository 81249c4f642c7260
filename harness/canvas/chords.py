"""Parts and bodies of chords: a part counts once, and the body that it completes is sent.

Celery's backends count the parts and send the body. In between a worker can die, or the broker can be away. A further
delivery of the part finds that out here, and sends the body after all. Begin with `return_part`.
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
from harness.canvas.publishing import HOPELESS, Unpublished, held_producer, hold
from harness.canvas.step import FinishedJob, name_errbacks
from harness.canvas.unsent import UnsentStep
from harness.core.failpoints import failpoint
from harness.core.message import Message
from harness.delivery.types import Delivery
from harness.runtime import Runtime
from harness.store.inbox import Arrival, consumer_of

#: Seconds between two checks of a body that another worker has begun to send.
_CHECK_EVERY = 0.5


def return_part(job: FinishedJob, result: Any, again: bool, store: Callable[[], None]) -> None:
    """Store the result and count the part of a job that is done; `again`: for a duplicate, whose part may be counted.

    Sends the body if it was the last part; a body that can't be sent is a dead letter. Raises Unpublished, and what is
    HOPELESS for a part that can't be counted.
    """
    backend, request, seconds = job.backend, job.request, job.seconds
    what = f"the result of {request.id} for its chord"
    name_bodies(request)
    body = _held_body(job)

    def part() -> bool:
        """Count it; False where another worker is sending the body."""
        if again and _counts_blindly(backend) and backend.get_state(request.id) == SUCCESS:
            return True  # it was counted, most likely; to count it twice would send the body too early
        store()
        if redis_chords.prepare_count(backend, request, SUCCESS):
            backend.on_chord_part_return(request, SUCCESS, result)
        return not (again and redis_chords.is_claimed(backend, request.group))

    deadline = time.monotonic() + redis_chords.get_claim_timeout(backend, body) + seconds if again else 0.0
    errbacks = UnsentStep(job.harness, job.delivery, seconds, "an errback of the chord's body")
    with held_producer(job.harness.app, seconds, what, errbacks.of_publish):
        while not hold(part, seconds, what):
            if time.monotonic() > deadline:
                raise Unpublished(f"another worker is sending the body of chord {request.group}, and does not end")
            time.sleep(_CHECK_EVERY)


def name_bodies(request: Any) -> None:
    """Give stable ids to the errbacks of every chord that this job's failure could fail."""
    chain = request.chain if isinstance(request.chain, (list, tuple)) else ()
    bodies = [request.chord, *(step.get("options", {}).get("chord") for step in chain if isinstance(step, dict))]
    for body in bodies:
        if isinstance(body, dict):
            name_errbacks(body)


def _counts_blindly(backend: Any) -> bool:
    """Does the backend count parts without knowing which? Redis remembers each part; a database does not count."""
    return (
        isinstance(backend, BaseKeyValueStoreBackend)
        and bool(backend.implements_incr)
        and not isinstance(backend, RedisBackend)
    )


def _held_body(job: FinishedJob) -> Any:
    """The body as a signature that is held until it is published; put into the request, where Celery looks for it."""
    backend, request, seconds = job.backend, job.request, job.seconds
    body = request.chord = maybe_signature(request.chord, app=backend.app)
    send = body.apply_async

    def delay(*args: Any, **kwargs: Any) -> None:
        what = f"the body of chord {request.group}"
        unsent = UnsentStep(job.harness, job.delivery, seconds, "the body of the chord")
        try:
            with held_producer(job.harness.app, seconds, what, unsent.of_publish) as producer:
                failpoint("before_send", request.group)
                hold(lambda: send(args, kwargs), seconds, what)
                failpoint("after_send", request.group)
        except HOPELESS as error:
            unsent.of_signature(dict(body), args, error)
            raise
        except Unpublished:
            redis_chords.release_body(backend, request.group)
            raise
        if producer.given_up is not None:
            raise producer.given_up  # Celery calls the body's errbacks

    body.delay = delay
    return body


# With a result backend that can't count, Celery's own task `celery.chord_unlock` sends a chord's body. It is no job and
# is acknowledged before it works. So a body that is a job is held here while the broker is away; one that can't be sent
# is a dead letter.


TASK = "celery.chord_unlock"


class BodyUnsent(Exception):
    """The body is a dead letter: Celery marks it as failed and calls its errbacks."""


def install_chord_unlock(harness: Runtime) -> None:
    """Wrap the app's `celery.chord_unlock` when the app is finalized, before a worker makes its tracers."""

    def wrap(sender: Any = None, **_: Any) -> None:
        task = harness.app.tasks.get(TASK)
        if task is not None and not isinstance(task.run, functools.partial):
            task.run = functools.partial(_unlock, harness, task, task.run)

    harness.app.on_after_finalize.connect(wrap, weak=False)
    if harness.app.finalized:
        wrap()


def _unlock(harness: Runtime, task: Any, usual: Callable[..., Any], group: Any, body: Any, *a: Any, **kw: Any) -> Any:
    made = maybe_signature(body, app=harness.app)
    known = harness.app.tasks.get(getattr(made, "task", None))
    if type(made) is Signature and getattr(known, "is_job", False):
        made.delay = functools.partial(_send, harness, task.request, group, made)
    return usual(group, made, *a, **kw)


def _send(harness: Runtime, request: Any, group: Any, body: Any, *args: Any) -> None:
    seconds = harness.settings.limits.outage_hold
    unsent = UnsentStep(harness, _delivery(harness, request), seconds, f"the body of chord {group}")
    what = f"the body of chord {group}"
    try:
        with held_producer(harness.app, seconds, what, unsent.of_publish) as producer:
            hold(lambda: body.apply_async(args), seconds, what)
    except HOPELESS as error:
        unsent.of_signature(dict(body), args, error)
        raise
    except Unpublished as error:
        unsent.of_signature(dict(body), args, BodyUnsent(str(error)))
        raise BodyUnsent(str(error)) from error
    if producer.given_up is not None:
        raise producer.given_up


def _delivery(harness: Runtime, request: Any) -> Delivery:
    service = harness.settings.service
    said = getattr(request, CORRELATION, None) or (request.headers or {}).get(CORRELATION)
    correlation = said if isinstance(said, str) else None
    nothing = Message(b"", None, None, {}, {}, "")
    arrival = Arrival(service, consumer_of(service, TASK), TASK, request.id, nothing, correlation_id=correlation)
    return Delivery(arrival, worker=request.hostname or "")

"""In a process of the pool: several first deliveries of one job that the worker's parent has sent at once, a bundle.

This is the light way: no tracer of Celery, no events, no hooks. `listens` says who must not be left out; then each job
goes alone (`harness.worker.child`). So does every delivery of a bundle that does not simply succeed.
"""

from __future__ import annotations

import functools
import math
import mmap
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from celery import current_app, signals
from celery._state import _task_stack
from celery.app import trace
from celery.app.task import Context
from celery.loaders.base import BaseLoader
from celery.utils.saferepr import saferepr
from sqlalchemy.orm import Session

from harness.brokers.messages import (
    CORRELATION,
    SENT_AT,
    TENANT,
    BrokerMessage,
    correlation_of,
    moment,
    payload_of,
    text_of,
)
from harness.core.failure import Failure
from harness.core.message import Message, digest, job_key
from harness.core.outcome import JobCompleted, Times
from harness.core.text import uuid7_time
from harness.core.validation import wrong_shape
from harness.db.errors import RETRYABLE_SQLSTATES, sqlstate
from harness.delivery.attempt import database_error_behind
from harness.delivery.bundle import Call, Caller, Ends, Ready, run_in_turn, run_together
from harness.delivery.types import Batch, Job
from harness.jobs.task import JobTask
from harness.runtime import Runtime
from harness.store.fence import Key
from harness.worker import monitoring
from harness.worker.child import Reply, record_message
from harness.worker.hooks import pool_is_ending

#: Seconds after which no further delivery of a bundle begins.
LONGEST = 0.25
#: Of each job with `together=`: until when its deliveries have transactions of their own, and for how long that was.
_apart: dict[str, tuple[float, float]] = {}
#: Seconds for which they have them when they have met others once; twice as long each further time.
APART_AT_FIRST = 0.5
#: Of a bundle that is at work, three bytes in memory that parent and child share: which delivery was begun last and
#: which has got its fence last, both counted from 1, and whether the parent has taken back those that were not begun.
_SHARED = mmap.mmap(-1, 3 * 4096)
SLOTS = len(_SHARED) // 3
#: Of the headers that the harness gives to a message, those that a first delivery may have here.
_KNOWN = frozenset((SENT_AT, CORRELATION, TENANT))
#: What Celery writes into a message itself. All else is the producer's, and stands in `request.headers`.
_CELERYS = frozenset((*vars(Context), "lang", "task", "argsrepr", "kwargsrepr", "compression"))
_NO_LIMITS = [None, None]
_NO_STAMPS: tuple[Any, ...] = (None, [], ())
_SIGNALS = (
    signals.task_received,
    signals.task_prerun,
    signals.task_postrun,
    signals.task_success,
    signals.task_failure,
    signals.task_retry,
    signals.task_internal_error,
)
_HOOKS = ("before_start", "on_success", "on_failure", "on_retry", "after_return")


class BundledMessage(NamedTuple):
    """A message as it goes to the child. `headers` and `properties` are the message's own."""

    body: bytes
    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]
    queue: str
    exchange: str
    routing_key: str

    @property
    def exact(self) -> Message:
        """As it is kept."""
        return Message(*self[:6])


#: Of a delivery that is done: its times and its delay, as `Reply` has them, and the text of its result.
Told = tuple[tuple[float, ...], float | None, str]


class BundleReply(NamedTuple):
    """What the parent acts on. Numbers are places in the bundle.

    `done`: committed. `begun`: those from here on were not touched. `failed`: what was recorded of each whose handler
    has failed. All others of those that were begun have to go alone.
    `lost`: the connection broke over this one. `listened`: somebody listens, and nothing was done. `told`: one for each
    that is done, where that was asked for.
    """

    done: tuple[int, ...]
    begun: int
    failed: dict[int, Reply]
    lost: int | None = None
    listened: bool = False
    told: tuple[Told, ...] = ()


def listens(task: Any) -> bool:
    """Does somebody want to see how Celery runs the job: a signal's receiver, a hook, a tracer (Sentry), a loader?"""
    loader = type(task.app.loader)
    return (
        any(signal.receivers for signal in _SIGNALS)
        or any(trace.task_has_custom(task, hook) for hook in _HOOKS)
        # Whoever wraps Celery's function has one of another file, also where it was there before this module.
        or _file_of(trace.build_tracer) != _file_of(trace.TraceInfo.__init__)
        or loader.on_task_init is not BaseLoader.on_task_init
        or loader.on_process_cleanup is not BaseLoader.on_process_cleanup
    )


def _file_of(function: Any) -> str:
    return str(getattr(getattr(function, "__code__", None), "co_filename", ""))


def is_light(headers: Mapping[str, Any], limits: list[float | None]) -> bool:
    """Is this a first delivery without a time, a stamp or an order of its own? `limits`: the job's, hard and soft."""
    get = headers.get
    return (
        get("eta") is None
        and get("expires") is None
        and get("shadow") is None
        and get("timelimit") in (None, _NO_LIMITS, limits)
        and get("stamped_headers") in _NO_STAMPS
        and "redelivered" not in headers
        and all(type(name) is str and (name in _KNOWN or not name.startswith("harness_")) for name in headers)
    )


class Progress(NamedTuple):
    """How many deliveries of a bundle were begun, and how many of these have got so far as to have their fence."""

    begun: int
    fenced: int


def progress(slot: int) -> Progress:
    """Of the bundle that has this slot."""
    return Progress(_SHARED[3 * slot], _SHARED[3 * slot + 1])


def take_back(slot: int) -> int:
    """Let no further delivery of this bundle begin; returns how many were begun.

    Each side writes, then reads what the other has written: no delivery is begun and taken back. Even that would only
    be a second delivery, which meets the fence.
    """
    _SHARED[3 * slot + 2] = 1
    return _SHARED[3 * slot]


def clear(slot: int) -> None:
    """Before a bundle is given out under this slot."""
    _SHARED[3 * slot : 3 * slot + 3] = b"\0\0\0"


def run_bundle(
    name: str, worker: str, messages: Sequence[BundledMessage], slot: int, tells: bool
) -> tuple[int, BundleReply, float]:
    """Run a bundle of the job `name`; returns `(0, BundleReply, seconds)`, as Celery's pool wants it.

    `tells`: somebody counts, or watches the worker's events.
    """
    started = time.monotonic()
    task = current_app.tasks[name]
    if listens(task):
        return 0, BundleReply((), 0, {}, listened=True), 0.0
    harness, spec = Runtime.of(task.app), task.spec
    limits = harness.settings.limits_of(spec)
    calls = [_Call.of(harness, task, worker, message, limits.too_old) for message in messages]
    told: list[Told] = []

    def goes_on(place: int) -> bool:
        _SHARED[3 * slot] = place + 1
        return not (_SHARED[3 * slot + 2] or (place and time.monotonic() - started > LONGEST))

    def fenced(place: int) -> None:
        _SHARED[3 * slot + 1] = place + 1

    def done(place: int, times: Times) -> None:
        call = calls[place]
        assert call is not None, "what can't be read is not run"
        harness.events.emit(
            JobCompleted(
                service=spec.service,
                consumer=spec.consumer,
                job_id=call.job.id,
                task=name,
                correlation_id=call.job.correlation_id,
                seconds=sum(times),
            )
        )
        if tells:
            told.append((tuple(times), call.delay, call.result))

    ready = [Ready(Key(call.job.id, spec.consumer), call.digest, call.job, call) if call else None for call in calls]
    database, store, caller = harness.database, harness.store, Caller(goes_on, fenced, done, pool_is_ending)
    _task_stack.push(task)
    try:
        ends = Ends()
        until, span = _apart.get(name, (0.0, 0.0))
        if spec.together and sum(one is not None for one in ready) > 1 and until < started:
            once = functools.partial(_calls_for_all, task, calls) if spec.signature.several else None
            ends, apart = run_together(database, store, ready, limits.remember, caller, once)
            if apart < math.inf:
                apart = min(apart, max(APART_AT_FIRST, 2 * span))
            _apart[name] = (started + apart, apart or span / 2)
        if ends.done or ends.lost is not None or time.monotonic() - started > LONGEST:
            ends.begun = len(ready)  # those that are not done go alone, with whole time limits
        else:
            # Of those that were to share a transaction one has failed, or they were in the way of others.
            failed = ends.failed
            _SHARED[3 * slot + 1] = 0
            others = [None if place in failed else one for place, one in enumerate(ready)]
            ends = run_in_turn(database, store, others, limits.remember, caller)
            ends.failed |= failed
    finally:
        _task_stack.pop()
    failures: dict[int, Reply] = {}
    for place, error in ends.failed.items():
        if sqlstate(database_error_behind(error)) not in RETRYABLE_SQLSTATES:  # else it runs again at once, alone
            failure = error if isinstance(error, Failure) else spec.classify(error)
            failures[place] = _record(task, worker, messages[place], calls[place], failure, error)
    reply = BundleReply(tuple(ends.done), ends.begun, failures, ends.lost, told=tuple(told))
    return 0, reply, time.monotonic() - started


def _calls_for_all(task: JobTask, calls: Sequence[_Call | None], places: Sequence[int]) -> list[Call]:
    """The calls of a handler that takes a `Batch`: one, or one for each tenant where the project wants to know it."""
    by_tenant: dict[str | None, dict[int, _Call]] = {}
    for place in places:
        if (call := calls[place]) is not None:
            by_tenant.setdefault(call.job.tenant if task.spec.on_begin else None, {})[place] = call

    def run(mine: Mapping[int, _Call], session: Session, _: Job) -> Any:
        values = [value for call in mine.values() for value in (*call.args, *call.kwargs.values())]
        worker = next(iter(mine.values())).request.hostname
        task.request_stack.push(Context(called_directly=False, is_eager=False, hostname=worker, delivery_info={}))
        try:
            return task.invoke_once(Batch(values, [call.job for call in mine.values()]), session)
        finally:
            task.request_stack.pop()

    return [Call([*mine], functools.partial(run, mine)) for mine in by_tenant.values()]


def _record(
    task: JobTask,
    worker: str,
    message: BundledMessage,
    call: _Call | None,
    failure: Failure,
    error: BaseException | Failure,
) -> Reply:
    """Record what a handler has raised, as if its delivery had gone alone."""
    assert call is not None, "what can't be read is not run"
    args, kwargs = call.request.args, call.request.kwargs
    received = BrokerMessage(message.exact, redelivered=False, worker=worker)
    _, reply, _ = record_message(
        received,
        failure,
        task.name,
        digest=call.digest,
        payload={"args": args, "kwargs": kwargs},
        error=error if isinstance(error, BaseException) else None,
    )
    return reply


@dataclass(slots=True)
class _Call:
    """The call of a handler for one message. `request` is what `self.request` shows meanwhile."""

    task: JobTask
    job: Job
    digest: bytes
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    request: Context
    #: Seconds from the sending of the message to its start, and the text of what the handler returned.
    delay: float | None
    result: str = "None"

    @classmethod
    def of(cls, harness: Runtime, task: Any, worker: str, message: BundledMessage, too_old: float) -> _Call | None:
        """None for a message that has to go alone: it can't be read, has next steps, or may be too old."""
        headers, properties = message.headers, message.properties
        sent_at = moment(headers.get(SENT_AT)) or uuid7_time(headers["id"])
        delay = None if sent_at is None else time.time() - sent_at.timestamp()
        if delay is not None and delay > too_old / 2:
            return None
        try:
            args, kwargs, embed = payload_of(message.exact, harness.accepts)
            if any(embed.values()) or wrong_shape(args, kwargs, ()) is not None:
                return None
            valid_args, valid_kwargs = task.spec.signature.validate(args, kwargs)
        except Exception:
            return None
        job_id = job_key(headers["id"], message.body)
        job = Job(
            id=job_id,
            task=task.name,
            consumer=task.spec.consumer,
            attempt=1,
            deliveries=1,
            correlation_id=correlation_of(headers, properties, job_id),
            queue=message.queue,
            tenant=text_of(headers.get(TENANT)),
        )
        request = Context(
            headers,
            args=args,
            kwargs=kwargs,
            headers={name: value for name, value in headers.items() if name not in _CELERYS} or None,
            properties=properties,
            reply_to=properties.get("reply_to"),
            correlation_id=properties.get("correlation_id"),
            hostname=worker,
            delivery_info={
                "exchange": message.exchange,
                "routing_key": message.routing_key,
                "priority": properties.get("priority"),
                "redelivered": False,
            },
            is_eager=False,
            called_directly=False,
            **embed,
        )
        return cls(task, job, digest(args, kwargs), valid_args, valid_kwargs, request, delay and max(0.0, delay))

    def __call__(self, session: Session, job: Job) -> Any:
        self.task.request_stack.push(self.request)
        try:
            result = self.task.invoke(self.args, self.kwargs, session, job)
            if result is not None:
                self.result = saferepr(result, monitoring.LONGEST)
            return result
        finally:
            self.task.request_stack.pop()

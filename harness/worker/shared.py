"""Run the jobs of a bundle in one transaction (`together=` and `Batch`), then report each through Celery's tracer."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from celery import current_app, signals
from celery._state import _task_stack
from celery.app import trace
from celery.app.task import Context
from sqlalchemy.orm import Session

from harness.core.failure import Failure
from harness.core.outcome import Completed, Times
from harness.delivery.bundle import Call, Caller, Ready, run_together
from harness.delivery.types import Batch, Job
from harness.observe import event_of
from harness.runtime import Runtime
from harness.store.fence import Key
from harness.worker.child import CurrentDelivery, JobCall, Reply, load_job, record_message
from harness.worker.hooks import pool_is_ending
from harness.worker.progress import Progress

#: Per task: the time until which its jobs do not share transactions, and the length of that period.
_apart: dict[str, tuple[float, float]] = {}
#: Seconds without sharing after the first lock conflict. Doubles with each further one.
FIRST_BACKOFF = 0.5


@dataclass(slots=True)
class _Member:
    """A first delivery with valid arguments."""

    current: CurrentDelivery
    job: Job
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    result: Any = None

    def __call__(self, session: Session, job: Job) -> Any:
        task = self.current.task
        task.request_stack.push(Context(self.current.request, called_directly=False))
        try:
            self.result = task.invoke(self.args, self.kwargs, session, job)
        finally:
            task.request_stack.pop()
        return self.result


def run_shared(calls: Sequence[JobCall], progress: Progress, deadline: float) -> Iterator[tuple[int, Reply, float]]:
    """Yield `(position, reply, seconds)` for each job that gets an outcome. The jobs have one task and one tenant."""
    task, started = current_app.tasks[calls[0][0]], time.monotonic()
    until, span = _apart.get(task.name, (0.0, 0.0))
    if started < until or signals.task_prerun.receivers or trace.task_has_custom(task, "before_start"):
        return
    members = {position: member for position, call in enumerate(calls) if (member := _load(call))}
    if len(members) < 2 or started > deadline or not progress.claim(len(calls)):
        return
    harness, spec = Runtime.of(task.app), task.spec
    ready: list[Ready | None] = [None] * len(calls)
    for position, member in members.items():
        digest = member.current.delivery.arrival.digest or b""
        ready[position] = Ready(Key(member.job.id, spec.consumer), digest, member.job, member)

    def call_once(positions: Sequence[int]) -> list[Call]:
        chosen = [members[position] for position in positions]
        batch = Batch([v for m in chosen for v in (*m.args, *m.kwargs.values())], [m.job for m in chosen])
        return [Call(positions, lambda session, _: task.invoke_once(batch, session))] if chosen else []

    done: dict[int, Times] = {}
    caller = Caller(lambda _: True, progress.set_running, done.__setitem__, pool_is_ending)
    remember, once = harness.settings.limits_of(spec).remember, call_once if spec.signature.several else None
    _task_stack.push(task)
    task.request_stack.push(Context(called_directly=False, hostname=calls[0][3].worker, delivery_info={}))
    try:
        ends, apart = run_together(harness.database, harness.store, ready, remember, caller, once)
    finally:
        task.request_stack.pop()
        _task_stack.pop()
    if apart < math.inf:
        apart = min(apart, max(FIRST_BACKOFF, 2 * span))
    _apart[task.name] = (started + apart, apart or span / 2)
    for position, times in done.items():
        current = members[position].current
        current.outcome = Completed(members[position].result, times=times)
        harness.report(event_of(current.delivery.arrival, current.outcome, sum(times)))
        progress.set_running(position)
        yield position, current.trace(), sum(times)
    for position, error in ends.failed.items():
        current = members[position].current
        _, reply, _ = record_message(
            calls[position][3],
            error if isinstance(error, Failure) else spec.classify(error),
            task.name,
            digest=current.delivery.arrival.digest,
            payload={"args": current.request["args"], "kwargs": current.request["kwargs"]},
            error=error if isinstance(error, BaseException) else None,
        )
        yield position, reply, time.monotonic() - started


def _load(call: JobCall) -> _Member | None:
    """Return None for a message that needs its own transaction."""
    current = load_job(*call)
    if isinstance(current, Failure) or current.ask_result:
        return None
    delivery, arrival, spec = current.delivery, current.delivery.arrival, current.task.spec
    if call[3].marks or delivery.redelivered or delivery.revoked or delivery.eta or delivery.expires:
        return None
    too_old = current.harness.settings.limits_of(spec).too_old
    if arrival.ordering_key or (delivery.sent_at and time.time() - delivery.sent_at.timestamp() > too_old / 2):
        return None
    try:
        args, kwargs = spec.signature.validate(current.request["args"], current.request["kwargs"])
    except Exception:
        return None
    job = Job(
        id=arrival.job_id,
        task=arrival.task,
        consumer=arrival.consumer,
        attempt=1,
        deliveries=1,
        correlation_id=arrival.correlation_id or arrival.job_id,
        queue=arrival.message.queue,
        tenant=arrival.tenant,
    )
    return _Member(current, job, args, kwargs)

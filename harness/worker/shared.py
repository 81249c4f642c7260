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
from harness.core.outcome import Completed
from harness.delivery.bundle import BundleCallbacks, Member, SharedAttempt
from harness.delivery.context import Handler
from harness.delivery.types import Batch, Job, build_job
from harness.observe import event_of
from harness.runtime import Runtime
from harness.worker.child import CurrentDelivery, JobCall, Reply, get_enforced_limit, load_job, record_message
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
    first = {call[1]: position for position, call in reversed([*enumerate(calls)])}  # of each job ID
    members = {position: member for position in sorted(first.values()) if (member := _load(calls[position]))}
    if len(members) < 2 or started > deadline or not progress.claim(len(calls)):
        return
    harness, spec = Runtime.of(task.app), task.spec
    ready = {position: Member(member.current.delivery, member) for position, member in members.items()}

    def call_once(positions: Sequence[int]) -> Handler:
        chosen = [members[position] for position in positions]
        batch = Batch([v for m in chosen for v in (*m.args, *m.kwargs.values())], [m.job for m in chosen])
        return lambda session, _: task.invoke_once(batch, session)

    once = call_once if spec.signature.several else None
    callbacks = BundleCallbacks(progress.set_running, pool_is_ending, lambda: time.monotonic() > deadline, once)
    context = harness.build_context(next(iter(ready.values())).delivery, spec)
    _task_stack.push(task)
    task.request_stack.push(Context(called_directly=False, hostname=calls[0][3].worker, delivery_info={}))
    try:
        result = SharedAttempt(context, ready, callbacks).run(get_enforced_limit(task, calls[0][2]))
    finally:
        task.request_stack.pop()
        _task_stack.pop()
    if (apart := result.backoff) < math.inf:
        apart = min(apart, max(FIRST_BACKOFF, 2 * span))
    _apart[task.name] = (started + apart, apart or span / 2)
    for position, times in result.done.items():
        current = members[position].current
        current.outcome = Completed(members[position].result, times=times)
        harness.report(event_of(current.delivery.arrival, current.outcome, sum(times)))
        progress.set_running(position)
        yield position, current.trace(), sum(times)
    for position, failed in result.failed.items():
        current = members[position].current
        _, reply, _ = record_message(
            calls[position][3],
            failed.failure,
            task.name,
            digest=current.delivery.arrival.digest,
            payload={"args": current.request["args"], "kwargs": current.request["kwargs"]},
            error=failed.error,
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
    return _Member(current, build_job(delivery, None), args, kwargs)

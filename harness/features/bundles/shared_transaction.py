"""Run the jobs of a bundle in one transaction (`together=` and `Batch`), then report each through Celery's tracer."""

import logging
import math
import pickle
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

from celery import current_app, signals
from celery._state import _task_stack
from celery.app.task import Context
from sqlalchemy.orm import Session

from harness.delivery.context import Handler
from harness.delivery.job import Batch, Job, build_job
from harness.failures.failure import Failure
from harness.features.bundles.attempt import BundleCallbacks, BundleResult, Member, SharedAttempt, Sharing, can_share
from harness.features.bundles.progress import BundleProgress
from harness.jobs.task import JobTask
from harness.observe.reports import get_sentry_client
from harness.outcomes.outcome import Completed
from harness.runtime import Runtime
from harness.transaction.transaction import CURRENT
from harness.worker.pool.child import CurrentDelivery, JobCall, Reply, get_enforced_limit, load_job
from harness.worker.pool.hooks import pool_is_ending

log = logging.getLogger("harness")

#: Seconds without sharing after the first lock conflict. Doubles with each further one, up to the maximum.
FIRST_BACKOFF = 0.5
MAX_BACKOFF = 10.0
#: Celery's and the harness's own receivers do not affect what a handler writes.
ALWAYS_PASSIVE = ("celery", "harness")


class SavedScope:
    """Carries a handler's Sentry tags and breadcrumbs to its job's events, which are reported after the commit.

    Does nothing without sentry-sdk.
    """

    def __init__(self) -> None:
        self._isolate: Any = getattr(sys.modules.get("sentry_sdk"), "isolation_scope", None)
        self._scope: Any = None

    @contextmanager
    def record(self) -> Iterator[None]:
        """Run the block in a scope of its own, and keep that scope."""
        if self._isolate is None:
            yield
            return
        with self._isolate() as self._scope:
            self._scope.clear_breadcrumbs()
            yield

    @contextmanager
    def restore(self) -> Iterator[None]:
        """Apply the recorded scope to the events that the block sends."""
        if self._scope is None:
            yield
            return
        with self._isolate() as scope:
            scope.update_from_scope(self._scope)
            scope.clear_breadcrumbs()  # as Sentry's Celery integration does, so a processor has to add them
            scope.add_event_processor(self._add_breadcrumbs)
            yield

    def _add_breadcrumbs(self, event: Any, hint: Any) -> Any:
        if isinstance(crumbs := event.get("breadcrumbs"), dict):
            crumbs["values"] = [*self._scope._breadcrumbs, *crumbs.get("values", ())]
        return event


@dataclass(slots=True)
class Backoff:
    """The period during which a task's jobs do not share transactions."""

    until: float = 0.0
    seconds: float = 0.0

    def update(self, sharing: Sharing) -> None:
        """Start a longer period after a lock conflict, or shorten the next one after a success."""
        if sharing is Sharing.WORKED:
            self.seconds /= 2
        elif sharing is Sharing.CONTENDED:
            self.seconds = min(MAX_BACKOFF, max(FIRST_BACKOFF, 2 * self.seconds))
            self.until = time.monotonic() + self.seconds
        else:
            self.until = math.inf


_backoffs: defaultdict[str, Backoff] = defaultdict(Backoff)


@dataclass(slots=True)
class _SharedJob:
    """A first delivery with its validated arguments."""

    current: CurrentDelivery
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    result: Any = None
    scope: SavedScope = field(default_factory=SavedScope)

    def invoke(self, session: Session, job: Job) -> None:
        with self.scope.record(), _handler_context(self.current.task, self.current.request):
            self.result = self.current.invoke(self.args, self.kwargs, session, job)

    def report(self, attempted: Completed | Failure) -> Reply:
        with self.scope.restore():
            return self.current.trace(attempted)

    def as_member(self) -> Member:
        keep = (lambda: self.current.encode_result(self.result)) if self.current.keeps_result else None
        return Member(self.current.delivery, self.invoke, keep)


def run_shared(
    calls: Sequence[JobCall], progress: BundleProgress, deadline: float
) -> Iterator[tuple[int, Reply, float]]:
    """Yield `(position, reply, seconds)` for each job that gets an outcome. The jobs have one task and one tenant."""
    task: JobTask = current_app.tasks[calls[0][0]]
    if not _may_share(task):
        return
    first = {call[1]: position for position, call in reversed([*enumerate(calls)])}  # each ID's first position
    jobs = {position: job for position in sorted(first.values()) if (job := _load(calls[position]))}
    if len(jobs) < 2 or time.monotonic() > deadline or not progress.reserve(len(calls)):
        return

    def bind_batch(positions: Sequence[int]) -> Handler:
        return _bind_batch([jobs[position] for position in positions])

    callbacks = BundleCallbacks(
        running=progress.set_running,
        interrupts=pool_is_ending,
        stop=lambda: progress.is_stopped or time.monotonic() > deadline,
        batch=bind_batch if task.spec.signature.batch_parameter else None,
    )
    started = time.monotonic()
    result = _attempt(jobs, callbacks)
    _backoffs[task.name].update(result.sharing)
    for position, times in result.done.items():
        progress.set_running(position)
        reporting = time.monotonic()
        job = jobs[position]
        reply = job.report(Completed(job.result, times=times))
        yield position, reply, sum(times) + time.monotonic() - reporting
    for position, failed in result.failed.items():
        jobs[position].current.handler.error = failed.error
        yield position, jobs[position].report(failed.failure), time.monotonic() - started


def _may_share(task: JobTask) -> bool:
    backoff = _backoffs[task.name]
    if time.monotonic() < backoff.until:
        return False
    if receiver := _find_active_receiver(task, Runtime.of(task.app).settings.passive_receivers):
        log.warning(
            "Jobs of %s do not share transactions, because %s runs around each handler. If it only observes jobs, add "
            "it to harness_passive_receivers.",
            task.name,
            receiver,
        )
        backoff.update(Sharing.IMPOSSIBLE)
    return receiver is None


def _load(call: JobCall) -> _SharedJob | None:
    """Return None for a message that needs its own transaction."""
    # A handler may modify its arguments, and the job may run again after a rollback, so it gets a copy.
    name, uuid, request, received, decoded = call
    current = load_job(name, uuid, dict(request), received, pickle.loads(pickle.dumps(decoded)))
    if isinstance(current, Failure) or current.harness.refusal is not None:
        return None
    spec = current.task.spec
    if not can_share(current.delivery, spec, current.harness.settings.get_timeouts(spec)):
        return None
    try:
        return _SharedJob(current, *spec.signature.validate(current.request["args"], current.request["kwargs"]))
    except Exception:  # the job then runs alone, where the executor records why its arguments are invalid
        return None


def _attempt(jobs: Mapping[int, _SharedJob], callbacks: BundleCallbacks) -> BundleResult:
    first = next(iter(jobs.values())).current
    context = first.harness.build_context(first.delivery, first.task.spec)
    members = {position: job.as_member() for position, job in jobs.items()}
    # Without a scope, Sentry tags set by listeners would stick to every later job in this process.
    with SavedScope().record():
        return SharedAttempt(context, members, callbacks).run(get_enforced_limit(first.task, first.request))


def _bind_batch(jobs: Sequence[_SharedJob]) -> Handler:
    first = jobs[0].current
    items = [item for job in jobs for item in (*job.args, *job.kwargs.values())]
    batch = Batch(items, [build_job(job.current.delivery, None) for job in jobs])

    def invoke(session: Session, _: Job) -> None:
        for job in jobs:
            job.scope = jobs[0].scope
        with (
            jobs[0].scope.record(),
            _handler_context(first.task, {"hostname": first.delivery.worker, "delivery_info": {}}),
        ):
            result = first.task.invoke_once(batch, session)
        for job in jobs:
            job.result = job.current.prepare_result(result)

    return invoke


def _handler_context(task: JobTask, request: Mapping[str, Any]) -> AbstractContextManager[None]:
    """Return the task context for a handler, and arrange for its after-commit callbacks to run in it too."""
    if transaction := CURRENT.get():
        transaction.callbacks.wrap = _task_context(task, request)  # a context manager is also a decorator
    return _task_context(task, request)


@contextmanager
def _task_context(task: JobTask, request: Mapping[str, Any]) -> Iterator[None]:
    """Set `current_task` and `self.request`, as the tracer would."""
    _task_stack.push(task)
    task.request_stack.push(Context(request, called_directly=False))
    try:
        yield
    finally:
        task.request_stack.pop()
        _task_stack.pop()


def _find_active_receiver(task: Any, passive: Sequence[str]) -> str | None:
    """Return the dotted name of a receiver or hook of `task` that is not within one of the `passive` names.

    Celery's tracer runs for each job only after the shared commit. That is too late for a receiver that sets up or
    clears state which the handler uses, such as the current tenant, and for Sentry to record the handler's spans.
    """
    prefixes = tuple(f"{name}." for name in (*ALWAYS_PASSIVE, *passive))
    receivers = [*signals.task_prerun._live_receivers(task), *signals.task_postrun._live_receivers(task)]
    hooks = [task.before_start, task.after_return, task.app.loader.on_task_init, task.app.loader.on_process_cleanup]
    for function in (*receivers, *hooks):
        named = function if hasattr(function, "__qualname__") else type(function)
        name = f"{named.__module__}.{named.__qualname__}"
        if not f"{name}.".startswith(prefixes):
            return name
    return "sentry_sdk" if "sentry_sdk" not in passive and _would_sentry_lose_data() else None


def _would_sentry_lose_data() -> bool:
    """Return whether Sentry records spans."""
    if (client := get_sentry_client()) is None:
        return False
    return any(client.options.get(name) is not None for name in ("traces_sample_rate", "traces_sampler"))

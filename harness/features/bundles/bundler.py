"""Send short jobs to a pool process in bundles. Runs in the worker's parent.

Requests that arrive while every process is busy are grouped, up to `harness_bundle` jobs or 50 ms of expected work.
There is no timer: an idle worker dispatches a request immediately. A bundle only saves round trips to the pool and the
broker. Each job keeps its own `JobRequest`, which receives the same callbacks as if it had been dispatched alone.
"""

import contextlib
import logging
import pickle
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from billiard.exceptions import TimeLimitExceeded
from celery.platforms import signals as system_signals
from celery.worker import state as worker_state
from celery.worker.request import TERM_SIGNAME

from harness.brokers.connection import batched_acks
from harness.brokers.messages import TENANT, header_string
from harness.core.failpoints import failpoint
from harness.features.bundles.child import START_WINDOW, run_bundle
from harness.features.bundles.prefetch import UNKNOWN, Prefetch
from harness.features.bundles.progress import BundleProgress
from harness.runtime import Runtime
from harness.worker.extensions import Dispatcher
from harness.worker.pool.child import Reply
from harness.worker.pool.prefork import feed_idle_processes
from harness.worker.pool.recorder import has_slots
from harness.worker.request import JobRequest, drop_late_soft_limit, is_requested, kill

log = logging.getLogger("harness")

#: Seconds of expected work in one bundle, and in one shared transaction.
BUDGET = 0.05
SHARED_BUDGET = 0.2
#: Seconds assumed for a task that has not run yet, so that its first job is dispatched alone.
UNMEASURED = BUDGET
#: Seconds after which the jobs waiting behind a slow one are given to other processes.
SLOW = 0.1


class BundleKey(NamedTuple):
    """Requests with equal keys can be bundled. The pool enforces one pair of time limits per bundle."""

    hard_limit: float | None
    soft_limit: float | None
    #: The task name and tenant of jobs that ask to share a transaction.
    shared: tuple[str, str | None] | None


class Bundler(Dispatcher):
    """Group waiting requests into bundles."""

    def __init__(self, consumer: Any) -> None:
        super().__init__(consumer)
        self.prefetch = Prefetch(consumer)
        self.running: set[Bundle] = set()
        self._size = Runtime.of(consumer.app).settings.bundle
        self._enabled = self._size > 1 and has_slots(consumer)
        self._waiting: deque[Bundle] = deque()
        self._filling: dict[BundleKey, Bundle] = {}
        #: Moving average of each task's duration, in seconds.
        self._durations: dict[str, float] = {}
        self._closed = self._check_scheduled = False

    @property
    def is_open(self) -> bool:
        """False after a lost connection or at shutdown, when the broker redelivers unacknowledged messages."""
        return not self._closed and not is_requested(worker_state.should_terminate)

    def receive(self, handle: Callable[[Any], None], message: Any) -> None:
        before = self.prefetch.received
        handle(message)
        if self.prefetch.received == before:
            self.prefetch.note(UNKNOWN, 1)

    def add(self, request: JobRequest) -> None:
        """Queue a request for the pool, in a bundle if possible."""
        # A subclass may override how it is submitted, and a redelivered job may be one that kills its process.
        if not self._enabled or type(request) is not JobRequest or request.delivery_info["redelivered"]:
            self.consumer.on_task_request(request)
            return
        self.prefetch.note(self._durations.get(request.type, UNMEASURED), request.task.spec.together or self._size)
        if bundle := self._place(request, self._filling):
            self._waiting.append(bundle)
            self.consumer.controller._quick_acquire(self._dispatch)

    def record_duration(self, name: str, seconds: float) -> None:
        """Update a task's expected duration. It rises slowly, so that one stall does not shrink the next bundles."""
        average = self._durations.get(name, seconds)
        self._durations[name] = average + (seconds - average) / (16 if seconds > average else 4)

    def reschedule(self, requests: Iterable[JobRequest], *, alone: bool = False) -> None:
        """Put requests that left a bundle without an outcome at the front of the queue."""
        bundles = []
        filling: dict[BundleKey, Bundle] = {}
        for request in requests:
            request.on_terminate = request.time_start = request.worker_pid = None
            worker_state.active_requests.discard(request)
            if not self.is_open:
                worker_state.task_ready(request)
            elif bundle := self._place(request, {} if alone else filling):
                bundles.append(bundle)
        self._waiting.extendleft(reversed(bundles))
        for _ in bundles:
            self.consumer.controller._quick_acquire(self._dispatch)

    def close(self) -> None:
        """Drop the waiting requests, which the broker will redeliver."""
        self._closed = True
        self._waiting.clear()
        self._filling.clear()
        for bundle in [*self.running]:
            bundle.close()

    def _place(self, request: JobRequest, filling: dict[BundleKey, Bundle]) -> Bundle | None:
        """Add a request to a bundle that has capacity. Return the bundle if it had to be created."""
        task = request.task
        hard, soft = request.time_limits
        together = task.spec.together
        seconds = self._durations.get(request.type, UNMEASURED)
        shared = (task.name, header_string(request.request_dict.get(TENANT))) if together else None
        key = BundleKey(hard or task.time_limit, soft or task.soft_time_limit, shared)
        # Jobs run faster in a shared transaction, so a slow unshared run must not rule out bundling.
        budget = SHARED_BUDGET if together and request.type in self._durations else BUDGET
        if request.needs_time_to_wait(self.consumer.pool):  # it keeps its place in line, but has other time limits
            filling = {}
        bundle = filling.get(key)
        created = None
        if bundle is None or len(bundle.requests) >= (together or self._size) or bundle.work + seconds > budget:
            bundle = created = filling[key] = Bundle(self, key)
        bundle.requests[len(bundle.requests)] = request
        bundle.work += seconds
        return created

    def _dispatch(self) -> None:
        """Submit the oldest bundle. The caller has acquired the pool's semaphore, which the pool releases."""
        consumer = self.consumer
        if not self._waiting:
            consumer.call_soon(consumer.controller._quick_release)
            return
        bundle = self._waiting.popleft()
        if self._filling.get(bundle.key) is bundle:
            del self._filling[bundle.key]
        if len(bundle.requests) > 1 and bundle.submit():
            self.running.add(bundle)
            self._schedule_check()
        else:
            first, *others = bundle.requests.values()
            first.execute_using_pool(consumer.pool)
            self.reschedule(others, alone=True)

    def _schedule_check(self) -> None:
        if not self._check_scheduled:
            self._check_scheduled = True
            self.consumer.timer.call_after(SLOW, self._check_slow)

    def _check_slow(self) -> None:
        self._check_scheduled = False
        for bundle in [*self.running]:
            if bundle.pid is not None and time.monotonic() - bundle.accepted_at >= SLOW:
                bundle.stop()
        if any(len(bundle.requests) > 1 for bundle in self.running):
            self._schedule_check()


class Bundle:
    """Requests that go to one pool process together. Translates the pool's callbacks into those of each request."""

    progress: BundleProgress

    def __init__(self, bundler: Bundler, key: BundleKey) -> None:
        self.bundler = bundler
        self.consumer = bundler.consumer
        self.key = key
        #: The requests that have no outcome yet, by position.
        self.requests: dict[int, JobRequest] = {}
        #: Expected seconds of work.
        self.work = 0.0
        self.pid: int | None = None
        self.accepted_at = 0.0
        #: The claims of the finished jobs whose slots the running one may have taken over.
        self._predecessors: list[int] = []

    def submit(self) -> bool:
        """Hand the bundle to the pool. Return False if that is not possible."""
        if (progress := BundleProgress.allocate()) is None:
            return False
        self.progress = progress
        pool = self.consumer.pool
        requests = self.requests.values()
        soft = self.key.soft_limit or pool.options.get("soft_timeout")
        hard = self.key.hard_limit or pool.options.get("timeout")
        for request in requests:
            failpoint("before_pool", request.id)
        try:
            result = pool.apply_async(
                run_bundle,
                args=([request.build_call() for request in requests], progress.slot, self.key.shared is not None),
                accept_callback=self._on_accepted,
                callback=self._on_reply,
                error_callback=self._on_failure,
                timeout_callback=self._on_timeout,
                soft_timeout=soft + START_WINDOW if soft else None,
                timeout=hard + START_WINDOW if hard else None,
                correlation_id=self.requests[0].id,
            )
        except Exception:  # for example, a header that cannot be pickled
            progress.release()
            return False
        drop_late_soft_limit(result)
        for request in requests:
            request.on_terminate = self._on_terminate
            failpoint("after_pool", request.id)
        return True

    def stop(self) -> JobRequest | None:
        """Settle the finished jobs and reschedule those not yet started. Return the running one, if any."""
        if self not in self.bundler.running:
            return None
        reserved = self.progress.stop()
        position = self.progress.running
        self._pass_replies(self.progress.replies())
        running = None if position is None else self.requests.get(position)
        if running is not None:
            self._mark_started(running)
        unreserved = [self.requests.pop(later) for later in [*self.requests] if later >= reserved]
        # A bundle that is too slow to reach its first job would be formed and stopped again forever.
        self.bundler.reschedule(unreserved, alone=not reserved)
        return running

    def close(self) -> None:
        """Start no further jobs. The pool forgets a bundle that no process has accepted, and never reports on it."""
        if self.pid is None:
            self.progress.stop()
            self._finish(replied=False)
        else:
            self.stop()

    def _on_accepted(self, pid: int, accepted_at: float) -> None:
        self.pid = pid
        self.accepted_at = accepted_at
        if 0 in self.requests:
            self._mark_started(self.requests[0])

    def _mark_started(self, request: JobRequest) -> None:
        if request.time_start is None and self.pid is not None:
            request.on_accepted(self.pid, self.accepted_at)

    def _on_reply(self, result: tuple[int, list[bytes], float], **_: Any) -> None:
        _failed, replies, _seconds = result
        self._finish(replied=True)
        if self.bundler.is_open:  # the process works on its next bundle while this one is acknowledged
            feed_idle_processes(self.consumer.pool, self.consumer.hub)
        self._pass_replies(replies)
        # Bundling these again after no progress at all could repeat forever.
        self.bundler.reschedule(self.requests.values(), alone=not replies)

    def _on_timeout(self, soft: bool, timeout: float) -> None:
        if soft and (running := self.stop()):
            running.on_timeout(soft, timeout - START_WINDOW)

    def _on_terminate(self, request: JobRequest, signal: Any) -> None:
        """Signal the process only if it is running `request`."""
        running = self.stop()
        if self.pid is not None and request in self.requests.values() and running in (request, None):
            self.consumer.pool.terminate_job(self.pid, system_signals.signum(signal or TERM_SIGNAME))

    def _on_failure(self, exc_info: Any, **_: Any) -> None:
        """Attribute the crash or timeout to the running job and reschedule the rest."""
        # If no job was reserved, unpickling one may have killed the process. Running each alone identifies it.
        running = self.stop() if self in self.bundler.running and self.progress.stop() else None
        self._finish(replied=False)
        error = getattr(exc_info.exception, "exc", exc_info.exception)
        timed_out = isinstance(error, TimeLimitExceeded)
        if running is None or not self.bundler.is_open:
            if timed_out and self.pid:
                kill(self.pid)
            self.bundler.reschedule(self.requests.values(), alone=True)
            return
        if timed_out and error.args:
            error.args = (error.args[0] - START_WINDOW,)
        running.on_terminate = None
        running.on_failure(exc_info)
        self.bundler.reschedule([other for other in self.requests.values() if other is not running], alone=True)

    def _finish(self, *, replied: bool) -> None:
        if self in self.bundler.running:
            self.bundler.running.remove(self)
            self._forget_predecessors()
            if replied:
                self.progress.release()
            else:
                self.progress.abandon()

    def _pass_replies(self, replies: Sequence[bytes]) -> None:
        """Pass each reply to its request, unless that has already left the bundle."""
        finished = []
        for data in replies:
            # A reply that is still being written to shared memory arrives again with the bundle's result.
            with contextlib.suppress(pickle.UnpicklingError, EOFError, KeyError):
                position, job_id, reply, seconds, keeps_slots = pickle.loads(data)
                if self.requests[position].id == job_id:
                    finished.append((self.requests.pop(position), Reply.unpack(*reply), seconds, keeps_slots))
        self._acknowledge([request for request, reply, *_ in finished if reply.outcome != "unrecorded"])
        for request, reply, seconds, keeps_slots in finished:
            request.on_terminate = None
            self._mark_started(request)
            claim = request.claim
            request.on_success((0, reply, seconds))
            if keeps_slots and claim is not None and self in self.bundler.running:
                # A slot is passed on without a flush, so after a crash of PostgreSQL it may be this job's again.
                self._predecessors.append(claim.number)
                Runtime.of(self.consumer.app).renewer.add(claim.number, self)
            else:
                self._forget_predecessors()

    def _forget_predecessors(self) -> None:
        while self._predecessors:
            Runtime.of(self.consumer.app).renewer.remove(self._predecessors.pop())

    def _acknowledge(self, requests: Sequence[JobRequest]) -> None:
        """Acknowledge messages in one write to the broker."""
        # After a reconnect, Celery restores the prefetch count in each request's own acknowledgement callback.
        if not requests or not self.consumer._maximum_prefetch_restored:
            return
        for request in requests:
            failpoint("before_ack", request.id)
            request.acknowledged = True
        try:
            with batched_acks(requests[0].message.channel):
                for request in requests:
                    request.message.ack_log_error(log, self.consumer.connection_errors)
        except Exception as error:  # a closed channel raises many types
            log.warning("Could not acknowledge messages on a closed connection; they will be redelivered: %r", error)
        for request in requests:
            failpoint("after_ack", request.id)

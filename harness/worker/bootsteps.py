"""The worker's bootsteps, and the start of its pool processes."""

import gc
import signal
import threading
from contextlib import ExitStack
from typing import Any, TypeVar

from celery import bootsteps
from celery._state import get_current_app
from celery.concurrency.solo import TaskPool as SoloPool
from celery.worker import state as worker_state
from celery.worker.components import Beat, Pool

from harness.canvas import django_chords
from harness.runtime import Runtime
from harness.worker import connections, monitoring
from harness.worker.activity import ACTIVITY, is_reporting, keep_reporting
from harness.worker.counters import EventCounter, WorkerCounts
from harness.worker.early_acks import commit_early_acks
from harness.worker.extensions import get_extensions
from harness.worker.handover import settle_rejected_tasks
from harness.worker.paused_tasks import hold_paused_tasks
from harness.worker.pauses import EVERY, KNOWN
from harness.worker.sidecars.election import Candidate
from harness.worker.sidecars.poller import Poller
from harness.worker.sidecars.process import end_with_worker, forget_worker, is_worker, remember_worker
from harness.worker.sidecars.spawn import Launcher
from harness.worker.sidecars.supervisor import Supervisor

T = TypeVar("T")

#: Seconds between updates of the worker's metrics and activity.
PUBLISH_EVERY = 2.0
#: Seconds for which a stopping worker waits to store its last successes.
LAST_REPORT_WAIT = 2.0


class RelayStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Take part in the election, run the sidecars if elected, and count the worker's jobs.

    It starts before the pool and stops after it, so the sidecars are forked while the worker has no threads.
    """

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        self.worker: Any = None
        self.timer_entries: list[Any] = []
        self.poller: Poller | None = None
        #: Callbacks of other steps, to run once the pool has stopped.
        self.on_stop = ExitStack()
        self._stop = threading.Event()
        self._reporter: threading.Thread | None = None
        self._paused_queues: frozenset[str] = frozenset()
        self._has_frozen = False
        settle_rejected_tasks(worker)
        commit_early_acks(worker)
        hold_paused_tasks(worker)
        super().__init__(worker, **kwargs)

    def include(self, parent: Any) -> Any:
        """Place this step before the pool. Celery's order of independent steps varies between runs."""
        included = super().include(parent)
        pool = next((at for at, step in enumerate(parent.steps) if isinstance(step, Pool)), None)
        if pool is not None:
            parent.steps.remove(self)
            parent.steps.insert(pool, self)
        return included

    def create(self, worker: Any) -> Any:
        self.harness = Runtime.of(worker.app)
        remember_worker()
        monitoring.install_log_filters()
        django_chords.install(worker.app.backend)
        settings = self.harness.settings
        connections.prepare_worker(self.harness, worker)
        if settings.metrics_port is not None:
            self.harness.counts = WorkerCounts(settings.service)
            self.harness.events.subscribe(EventCounter(self.harness.counts.inward))
        return self

    def start(self, worker: Any) -> None:
        self.worker = worker
        harness = self.harness
        name = worker.hostname
        remember_worker()  # other steps may have opened connections that children should inherit
        # A collection in a forked process writes to every object it visits, which copies the shared memory pages.
        # A worker embedded in a thread leaves the collector alone, or its host's garbage would pile up.
        self._has_frozen = threading.current_thread() is threading.main_thread()
        if self._has_frozen:
            gc.freeze()
        self.poller = Poller(harness, Candidate(harness, name), Supervisor(harness, name, Launcher(harness, worker)))
        self.poller.prepare()
        self._paused_queues = KNOWN.queues
        if is_reporting(harness.settings):
            ACTIVITY.open()
        self.timer_entries = [
            worker.timer.call_repeatedly(PUBLISH_EVERY, self._publish),
            worker.timer.call_repeatedly(EVERY, self._follow_pauses),
        ]

    def start_threads(self) -> None:
        """Start the threads of the main process."""
        assert self.poller is not None
        self.poller.start()
        self._stop = threading.Event()
        if is_reporting(self.harness.settings):
            self._publish_activity()  # the worker may stop before the timer first runs
            # A job on the solo pool blocks the timer that takes the snapshots.
            refresh = self._publish_activity if isinstance(self.worker.pool, SoloPool) else lambda: None
            arguments = (self.harness, self._stop, refresh)
            self._reporter = threading.Thread(
                target=keep_reporting, args=arguments, name="harness-activity", daemon=True
            )
            self._reporter.start()

    def _publish(self) -> None:
        if self.harness.counts is not None:
            size = getattr(self.worker.pool, "num_processes", None) or self.worker.concurrency
            blocks_event_loop = isinstance(self.worker.pool, SoloPool)
            self.harness.counts.publish(len(worker_state.active_requests), size, blocks_event_loop=blocks_event_loop)
        self._publish_activity()

    def _publish_activity(self) -> None:
        connection = getattr(self.worker.consumer, "connection", None)
        if connection is not None and connection.connected and not get_extensions(self.harness).is_feed_stalled():
            ACTIVITY.record_consuming()
        active = tuple(worker_state.active_requests)
        ACTIVITY.publish(self.worker, active, max(len(worker_state.reserved_requests) - len(active), 0))

    def _follow_pauses(self) -> None:
        consumer = self.worker.consumer
        queues = KNOWN.queues
        if queues != self._paused_queues and consumer is not None:
            self._paused_queues = queues
            consumer.call_soon(consumer.follow_pauses)

    def stop(self, worker: Any) -> None:
        for entry in self.timer_entries:
            entry.cancel()
        self.timer_entries = []
        self._stop.set()
        if self._reporter is not None:
            self._reporter.join(LAST_REPORT_WAIT)  # a worker that scales to zero stops right after its last success
        poller, self.poller = self.poller, None
        if poller is not None:
            poller.stop()
        self.on_stop.close()
        KNOWN.update(())
        self.harness.counts = self.harness.database.app_connections = None
        forget_worker()
        if self._has_frozen:
            gc.unfreeze()

    terminate = stop


class ThreadsStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Start the threads of `RelayStep` once the worker has forked its pool and embedded beat."""

    requires = (Pool, Beat)

    def start(self, worker: Any) -> None:
        find_step(worker, RelayStep).start_threads()


def find_step(worker: Any, kind: type[T]) -> T:
    """Return a worker's bootstep of this class."""
    return next(step for step in worker.steps if isinstance(step, kind))


def prepare_pool_process() -> None:
    """Prepare a new pool process."""
    end_with_worker(signal.SIGKILL)
    for harness in Runtime.instances():
        if harness.app is get_current_app() and not is_worker() and not harness.disabled_reason:
            connections.prepare_pool_process(harness)

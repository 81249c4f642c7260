"""The worker's bootsteps, and the start of its pool processes. `harness.wiring` puts the steps in order."""

import gc
import mmap
import os
import signal
import threading
from functools import partial
from typing import Any

from celery import bootsteps, signals
from celery._state import get_current_app
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.concurrency.solo import TaskPool as SoloPool
from celery.worker import state as worker_state
from celery.worker.components import Beat, Pool

from harness.canvas import django_chords
from harness.core.shutdown import SHUTDOWN
from harness.delivery import last_progress
from harness.jobs.activation import on_first_job
from harness.runtime import Runtime
from harness.transaction.misuse.bypass import watch_sqlalchemy
from harness.worker import connections
from harness.worker.early_acks import commit_early_acks
from harness.worker.extensions import get_extensions
from harness.worker.paused_tasks import hold_paused_tasks
from harness.worker.pauses import EVERY, KNOWN
from harness.worker.pool.handover import settle_rejected_tasks
from harness.worker.reporting import monitoring
from harness.worker.reporting.activity import ACTIVITY, keep_reporting
from harness.worker.sidecars.election import Candidate
from harness.worker.sidecars.poller import Poller
from harness.worker.sidecars.process import end_with_worker, forget_worker, is_worker, remember_worker
from harness.worker.sidecars.spawn import Launcher
from harness.worker.sidecars.supervisor import Supervisor
from harness.worker.sidecars.threads import preload_for_threads
from harness.worker.spawning.inheritance import map_shared_memory, on_spawn

#: Seconds between updates of the worker's metrics and activity.
PUBLISH_EVERY = 2.0
#: Seconds for which a stopping worker waits to store its last successes.
LAST_REPORT_WAIT = 2.0
#: The stages through which a task enters the pool, in order. Each takes the worker and the next stage, and wraps it.
HANDOVER = (hold_paused_tasks, commit_early_acks, settle_rejected_tasks)


class OuterStep(bootsteps.StartStopStep):
    """A step that starts before the pool and stops after it. It starts no thread until `start_threads` is called."""

    def start(self, worker: Any) -> None:
        """Prepare what the pool's processes inherit."""

    def start_threads(self, worker: Any) -> None:
        """Start the step's threads, once the worker has forked its pool and embedded beat."""

    def stop(self, worker: Any) -> None:
        """Undo `start` and `start_threads`, either of which may not have run."""

    def terminate(self, worker: Any) -> None:
        self.stop(worker)


class ThreadsStep(bootsteps.StartStopStep):
    """Start the threads of each `OuterStep`."""

    requires = (Pool, Beat)

    def start(self, worker: Any) -> None:
        for step in worker.steps:
            if isinstance(step, OuterStep):
                step.start_threads(worker)


class HandoverStep(bootsteps.Step):
    """Pass each task through `HANDOVER` as it enters the pool. Celery has no hook there for every request class."""

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        super().__init__(worker, **kwargs)
        for stage in reversed(HANDOVER):  # before Celery creates the pool, which reads the attribute
            worker._process_task = stage(worker, worker._process_task)


class ProcessStep(OuterStep):
    """Prepare the worker's main process: its logging, its connections and its memory."""

    _has_frozen = False

    def create(self, worker: Any) -> None:
        remember_worker()
        _install_hooks(Runtime.of(worker.app))
        on_spawn(worker, _install_hooks)
        connections.prepare_worker(Runtime.of(worker.app), worker)

    def start(self, worker: Any) -> None:
        remember_worker()  # other steps may have opened connections that children should inherit
        # A collection in a forked process writes to every object it visits, which copies the shared memory pages.
        # A worker embedded in a thread leaves the collector alone, or its host's garbage would pile up.
        self._has_frozen = threading.current_thread() is threading.main_thread()
        if self._has_frozen:
            gc.freeze()

    def stop(self, worker: Any) -> None:
        Runtime.of(worker.app).database.app_connections = None
        forget_worker()
        if self._has_frozen:
            gc.unfreeze()


def _install_hooks(harness: Runtime) -> None:
    monitoring.redact_job_logs()  # every worker can run the built-in jobs
    on_first_job(harness.app, monitoring.log_deaths_as_warnings)
    django_chords.install(harness.app.backend)  # a chord's other members may be another app's jobs
    on_first_job(harness.app, watch_sqlalchemy)  # before a task's thread can be in one of these events


class RelayStep(OuterStep):
    """Take part in the election, and run the sidecars if elected. They are forked while the worker has no threads."""

    poller: Poller | None = None

    def start(self, worker: Any) -> None:
        harness = Runtime.of(worker.app)
        name = worker.hostname
        self.poller = Poller(harness, Candidate(harness, name), Supervisor(harness, name, Launcher(harness, worker)))
        self.poller.prepare()
        if issubclass(worker.pool_cls, PreforkPool):
            preload_for_threads(harness)

    def start_threads(self, worker: Any) -> None:
        assert self.poller is not None
        self.poller.start()

    def stop(self, worker: Any) -> None:
        if self.poller is not None:
            self.poller.stop()
            self.poller = None
        KNOWN.update(())


class PausesStep(OuterStep):
    """Have the consumer follow the pauses of queues, which the poller of `RelayStep` reads."""

    _timer_entry: Any = None

    def start(self, worker: Any) -> None:
        self._paused_queues = KNOWN.queues
        self._timer_entry = worker.timer.call_repeatedly(EVERY, self._follow_pauses, (worker,))

    def stop(self, worker: Any) -> None:
        if self._timer_entry is not None:
            self._timer_entry.cancel()

    def _follow_pauses(self, worker: Any) -> None:
        queues = KNOWN.queues
        if queues != self._paused_queues and worker.consumer is not None:
            self._paused_queues = queues
            worker.consumer.call_soon(worker.consumer.follow_pauses)


class ShutdownStep(OuterStep):
    """Announce a shutdown to the pool, so that no process keeps waiting for a server. `Consumer.shutdown` ends it."""

    def start(self, worker: Any) -> None:
        memory = map_shared_memory(worker, 1)
        SHUTDOWN.open(memory)
        on_spawn(worker, _hear_shutdown, memory)
        signals.worker_shutting_down.connect(SHUTDOWN.announce)  # the solo pool's job delays `close`

    def close(self, worker: Any) -> None:
        SHUTDOWN.announce()

    def stop(self, worker: Any) -> None:
        signals.worker_shutting_down.disconnect(SHUTDOWN.announce)


def _hear_shutdown(harness: Runtime, memory: mmap.mmap) -> None:
    SHUTDOWN.open(memory)


class ActivityStep(OuterStep):
    """Report what the worker runs, and its counts."""

    _timer_entry: Any = None
    _reporter: threading.Thread | None = None

    def start(self, worker: Any) -> None:
        ACTIVITY.open()
        memory = map_shared_memory(worker, last_progress.MEMORY_BYTES)
        last_progress.LAST_PROGRESS.open(memory, os.getpid())
        on_spawn(worker, _report_progress, memory, os.getpid())
        signals.task_received.connect(ACTIVITY.receive)
        self._timer_entry = worker.timer.call_repeatedly(PUBLISH_EVERY, _publish_activity, (worker,))

    def start_threads(self, worker: Any) -> None:
        _publish_activity(worker)  # the worker may stop before the timer first runs
        # A job on the solo pool blocks the timer that takes the snapshots.
        refresh = partial(_publish_activity, worker) if isinstance(worker.pool, SoloPool) else lambda: None
        self._stop = threading.Event()
        arguments = (Runtime.of(worker.app), self._stop, refresh)
        self._reporter = threading.Thread(target=keep_reporting, args=arguments, name="harness-activity", daemon=True)
        self._reporter.start()

    def stop(self, worker: Any) -> None:
        if self._timer_entry is not None:
            self._timer_entry.cancel()
        signals.task_received.disconnect(ACTIVITY.receive)
        if self._reporter is not None:
            self._stop.set()
            self._reporter.join(LAST_REPORT_WAIT)  # a worker that scales to zero stops right after its last success


def _report_progress(harness: Runtime, memory: mmap.mmap, main_pid: int) -> None:
    last_progress.LAST_PROGRESS.open(memory, main_pid)


def _publish_activity(worker: Any) -> None:
    connection = getattr(worker.consumer, "connection", None)
    is_connected = connection is not None and connection.connected
    if is_connected and not get_extensions(Runtime.of(worker.app)).is_feed_stalled():
        ACTIVITY.record_consuming()
    active = tuple(worker_state.active_requests)
    ACTIVITY.publish(worker, active, max(len(worker_state.reserved_requests) - len(active), 0))


def find_step[T](worker: Any, kind: type[T]) -> T:
    """Return a worker's bootstep of this class."""
    return next(step for step in worker.steps if isinstance(step, kind))


def prepare_pool_process() -> None:
    """Prepare a new pool process."""
    end_with_worker(signal.SIGKILL)
    for harness in Runtime.instances():
        if harness.app is get_current_app() and not is_worker() and not harness.disabled_reason:
            connections.prepare_pool_process(harness)

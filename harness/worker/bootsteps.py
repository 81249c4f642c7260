"""The worker's bootstep and signal receivers. `install` adds them to an app."""

import gc
import logging
import signal
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import bootsteps, signals
from celery.app.defaults import DEFAULTS
from celery.concurrency.solo import TaskPool as SoloPool
from celery.worker import state as worker_state
from celery.worker.components import Pool

from harness.brokers.messages import is_redis
from harness.canvas import django_chords
from harness.runtime import Runtime
from harness.settings import override_setting, project_keys
from harness.sources.receiver import run_receiver
from harness.watch.activity import ACTIVITY
from harness.watch.counters import EventCounter, WorkerCounts
from harness.watch.watch import run_watch
from harness.worker import monitoring
from harness.worker.pauses import EVERY, KNOWN, run_pause_poller
from harness.worker.progress import map_progress_memory
from harness.worker.recycling import QUOTA
from harness.worker.sidecars import (
    end_child,
    end_with_worker,
    forget_worker,
    is_alive,
    remember_worker,
    run_relay,
    start_child,
)

log = logging.getLogger("harness")

CONSUMER = "harness.worker.consumer:Consumer"
#: The sidecar processes, by name.
CHILDREN: dict[str, Callable[..., None]] = {
    "relay": partial(run_relay, on_pauses=KNOWN.send),
    # Reports pauses when the worker has no relay.
    "pause poller": run_pause_poller,
    "receiver": run_receiver,
    "watch": run_watch,
}
#: Seconds between checks for dead sidecars, and between metric updates.
CHECK_EVERY = 2.0


def install(harness: Runtime) -> None:
    """Add the harness to its app without reading the configuration."""
    harness.app.steps["worker"].add(RelayStep)
    signals.worker_process_init.connect(_pool_process_starts)
    signals.beat_embedded_init.connect(_beat_starts_in_worker)
    harness.app.on_after_configure.connect(_configure, sender=harness.app, weak=False)
    if harness.app.configured:
        # The configuration was already loaded, so the signal will not be sent.
        _configure(harness.app)


def _configure(sender: Any, source: Any = None, **_: Any) -> None:
    if sender.conf.worker_consumer == DEFAULTS["worker_consumer"]:
        # A custom consumer is left in place and reported by the `consumer-class` check.
        override_setting(sender.conf, "worker_consumer", CONSUMER)
    if is_redis(sender.conf):
        # With kombu's defaults, restoring an unacknowledged message takes up to 90 seconds instead of 15.
        options = dict(sender.conf.broker_transport_options or {})
        options.setdefault("unacked_restore_interval", 5)
        options.setdefault("unacked_restore_throttle", 5)
        # A worker killed while holding this mutex blocks all restoring until it expires, by default after 300 seconds.
        # Restoring takes milliseconds and is safe to run concurrently.
        options.setdefault("unacked_mutex_expire", 10)
        override_setting(sender.conf, "broker_transport_options", options)
        if "broker_channel_error_retry" not in project_keys(sender.conf):
            # Reconnect instead of exiting on errors such as READONLY during a failover, or OOM.
            sender.conf.broker_channel_error_retry = True


class RelayStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Keep the relay, receiver and watch processes running alongside the worker.

    `harness_relay`, `harness_receive` and `harness_watch` disable them. They are forked before the pool starts, while
    the worker has no threads.
    """

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        self.pids: dict[str, int] = {}
        self.worker: Any = None
        self.timer_entries: list[Any] = []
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
        if not getattr(worker.pool_cls, "uses_semaphore", False):  # all tasks run in this process
            self.harness.database.fit_pool(worker.concurrency)
        if settings.metrics_port is not None and settings.watch != "off":
            self.harness.counts = WorkerCounts(settings.service)
            self.harness.events.subscribe(EventCounter(self.harness.counts.inward))
        return self

    def start(self, worker: Any) -> None:
        self.worker = worker
        KNOWN.open()
        map_progress_memory()
        remember_worker()  # other steps may have opened connections that children should inherit
        # A collection in a forked process writes to every object it visits, which copies the shared memory pages.
        gc.freeze()
        self._start("relay" if self.harness.settings.relay != "off" else "pause poller")
        if self._receives:
            self._start("receiver")
        if self.harness.settings.watch != "off":
            ACTIVITY.open()
            self._start("watch")
        self.timer_entries = [
            worker.timer.call_repeatedly(CHECK_EVERY, self._supervise),
            worker.timer.call_repeatedly(EVERY, self._follow_pauses),
        ]

    @property
    def _receives(self) -> bool:
        return self.harness.settings.receive != "off" and bool(self.harness.sources)

    def _start(self, name: str) -> None:
        main = CHILDREN[name]
        if name == "watch":
            main = partial(main, worker=self.worker.hostname)
            if self.harness.counts is not None:
                self.harness.counts.send_all_again()
        self.pids[name] = start_child(self.harness, main, name)

    def _supervise(self) -> None:
        if self.harness.counts is not None:
            size = getattr(self.worker.pool, "num_processes", None) or self.worker.concurrency
            blocks_event_loop = isinstance(self.worker.pool, SoloPool)
            self.harness.counts.publish(len(worker_state.active_requests), size, blocks_event_loop=blocks_event_loop)
        for name, pid in self.pids.items():
            if not is_alive(pid):
                log.warning("the %s has ended; starting another one", name)
                self._start(name)
        ACTIVITY.publish(self.worker, tuple(worker_state.active_requests))

    def _follow_pauses(self) -> None:
        consumer, before = self.worker.consumer, KNOWN.queues
        KNOWN.receive()
        if KNOWN.queues != before and consumer is not None:
            consumer.call_soon(consumer.follow_pauses)

    def stop(self, worker: Any) -> None:
        for entry in self.timer_entries:
            entry.cancel()
        self.timer_entries = []
        pids, self.pids = self.pids, {}
        for pid in pids.values():
            end_child(pid)
        KNOWN.close()
        self.harness.counts = None
        forget_worker()
        gc.unfreeze()

    terminate = stop


def _pool_process_starts(sender: Any = None, **_: Any) -> None:
    """Prepare a new pool process."""
    end_with_worker(signal.SIGKILL)
    QUOTA.install()


def _beat_starts_in_worker(sender: Any = None, **_: Any) -> None:
    """Stop embedded beat when the worker dies, so that it does not run alongside its replacement."""
    end_with_worker()

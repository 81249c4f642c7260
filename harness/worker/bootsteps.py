"""Every bootstep and signal of a worker, and of beat. `install` adds them to an app.

`RelayStep` keeps a relay, a receiver and a watch process running alongside the worker.
"""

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
from harness.runtime import Runtime
from harness.settings import project_keys
from harness.sources.receiver import run_receiver
from harness.watch.activity import ACTIVITY
from harness.watch.counters import EventCounter, WorkerCounts
from harness.watch.watch import run_watch
from harness.worker import monitoring
from harness.worker.pauses import EVERY, KNOWN, run_teller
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
#: What runs beside a worker.
CHILDREN: dict[str, Callable[..., None]] = {
    "relay": partial(run_relay, tell=KNOWN.tell),
    # Without a relay somebody else tells the worker what is paused.
    "teller": run_teller,
    "receiver": run_receiver,
    "watch": run_watch,
}
#: Seconds after which a child that has ended is noticed, at the latest, and the counts are passed on.
CHECK_EVERY = 2.0


def install(harness: Runtime) -> None:
    """Add the harness to its app; nothing is read from the configuration yet."""
    harness.app.steps["worker"].add(RelayStep)
    signals.worker_process_init.connect(_pool_process_starts)
    signals.beat_embedded_init.connect(_beat_starts_in_worker)
    harness.app.on_after_configure.connect(_configure, sender=harness.app, weak=False)
    if harness.app.configured:
        # Somebody has read the configuration before, so the signal does not come any more.
        _configure(harness.app)


def _configure(sender: Any, source: Any = None, **_: Any) -> None:
    if sender.conf.worker_consumer == DEFAULTS["worker_consumer"]:
        # One of the project's own is left to the check `consumer-class`.
        sender.conf.worker_consumer = CONSUMER
    if is_redis(sender.conf):
        # kombu looks for unacknowledged messages every 10 reads and 60 s only: a redelivery took 90 s instead of 15.
        options = dict(sender.conf.broker_transport_options or {})
        options.setdefault("unacked_restore_interval", 5)
        options.setdefault("unacked_restore_throttle", 5)
        # A worker that is killed while it looks keeps all others from looking, for 300 s by kombu's default. Nobody
        # gets the jobs of a dead worker meanwhile. It takes milliseconds, and two at once put no message back twice.
        options.setdefault("unacked_mutex_expire", 10)
        sender.conf.broker_transport_options = options
        if "broker_channel_error_retry" not in project_keys(sender.conf):
            # What the server refuses (READONLY in a fail-over, OOM) would end the worker: it connects again instead.
            sender.conf.broker_channel_error_retry = True


class RelayStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Keeps one relay running beside the worker, unless `harness_relay = "off"`.

    Likewise a receiver, where the app declares sources, unless `harness_receive = "off"`, and a watch process, unless
    `harness_watch = "off"`. They start before the pool, while the worker has no threads.
    """

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        self.pids: dict[str, int] = {}
        self.worker: Any = None
        self.timer_entries: list[Any] = []
        super().__init__(worker, **kwargs)

    def include(self, parent: Any) -> Any:
        """Celery's hook, in an order that is another one each time: the pool may have come first."""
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
        remember_worker()  # again: other steps may have opened connections that all processes shall have
        self._start("relay" if self.harness.settings.relay != "off" else "teller")
        if self._receives:
            self._start("receiver")
        if self.harness.settings.watch != "off":
            ACTIVITY.open()
            self._start("watch")
        self.timer_entries = [
            worker.timer.call_repeatedly(CHECK_EVERY, self._look_after),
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

    def _look_after(self) -> None:
        if self.harness.counts is not None:
            size = getattr(self.worker.pool, "num_processes", None) or self.worker.concurrency
            works_itself = isinstance(self.worker.pool, SoloPool)
            self.harness.counts.pass_on(len(worker_state.active_requests), size, works_itself=works_itself)
        for name, pid in self.pids.items():
            if not is_alive(pid):
                log.warning("the %s has ended; starting another one", name)
                self._start(name)
        ACTIVITY.publish(self.worker, tuple(worker_state.active_requests))

    def _follow_pauses(self) -> None:
        consumer, before = self.worker.consumer, KNOWN.queues
        KNOWN.hear()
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

    terminate = stop


def _pool_process_starts(sender: Any = None, **_: Any) -> None:
    """In every process of the pool: end with the worker."""
    end_with_worker(signal.SIGKILL)
    QUOTA.install()


def _beat_starts_in_worker(sender: Any = None, **_: Any) -> None:
    """End with the worker. Else this beat would send everything a second time, beside that of the next worker."""
    end_with_worker()

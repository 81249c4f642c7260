"""The bootstep that counts a worker's tasks, and serves its metrics and probes."""

import logging
from contextlib import ExitStack
from importlib.util import find_spec
from typing import Any

from celery.concurrency.solo import TaskPool as SoloPool
from celery.worker import state as worker_state

from harness.runtime import Runtime
from harness.worker.bootsteps import PUBLISH_EVERY, OuterStep, RelayStep, find_step
from harness.worker.reporting.counters import EventCounter, Pipe, WorkerCounts
from harness.worker.spawning.inheritance import Descriptor, is_spawning, on_spawn
lazy from harness.worker.spawning.bootstep import SpawnStep

log = logging.getLogger("harness")


class MetricsStep(OuterStep):
    """Listen on `harness_metrics_port`, from after the pool has been forked until it has stopped."""

    def include_if(self, worker: Any) -> bool:
        return Runtime.of(worker.app).settings.metrics_port is not None

    def create(self, worker: Any) -> None:
        self._harness = harness = Runtime.of(worker.app)
        self._counts = harness.counts = WorkerCounts(harness.settings.service)
        self._on_stop = ExitStack()
        harness.events.subscribe(EventCounter(self._counts.inward))
        on_spawn(worker, _count_events, Descriptor(self._counts.inward.writer))

    def start(self, worker: Any) -> None:
        self._on_stop.callback(worker.timer.call_repeatedly(PUBLISH_EVERY, self._publish, (worker,)).cancel)

    def start_threads(self, worker: Any) -> None:
        if find_spec("prometheus_client") is None:
            log.error("harness_metrics_port requires prometheus_client: pip install 'prometheus-client>=0.20'")
            return
        from harness.ops.metrics.port import Port  # needs the metrics extra

        poller = find_step(worker, RelayStep).poller
        assert poller is not None
        port = Port(self._harness, self._counts, poller.describe_outage)
        if is_spawning(worker):
            port.has_refused_jobs = find_step(worker, SpawnStep).has_refused_jobs
        self._on_stop.callback(port.close)
        port.open()

    def stop(self, worker: Any) -> None:
        self._on_stop.close()
        self._harness.counts = None

    def _publish(self, worker: Any) -> None:
        size = getattr(worker.pool, "num_processes", None) or worker.concurrency
        blocks_event_loop = isinstance(worker.pool, SoloPool)
        self._counts.publish(len(worker_state.active_requests), size, blocks_event_loop=blocks_event_loop)


def _count_events(harness: Runtime, writer: int) -> None:
    harness.events.subscribe(EventCounter(Pipe((-1, writer))))

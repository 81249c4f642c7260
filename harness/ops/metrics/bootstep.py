"""The bootstep that serves a worker's metrics and probes."""

import logging
from importlib.util import find_spec
from typing import Any

from celery import bootsteps

from harness.runtime import Runtime
from harness.worker.bootsteps import RelayStep, ThreadsStep, find_step

log = logging.getLogger("harness")


class MetricsStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Listen on `harness_metrics_port`, from after the pool has been forked until it has stopped."""

    requires = (ThreadsStep,)

    def start(self, worker: Any) -> None:
        harness = Runtime.of(worker.app)
        relay_step = find_step(worker, RelayStep)
        if harness.counts is None:
            return
        if find_spec("prometheus_client") is None:
            log.error("harness_metrics_port requires prometheus_client: pip install 'prometheus-client>=0.20'")
            return
        from harness.ops.metrics.port import Port  # needs the metrics extra

        assert relay_step.poller is not None
        port = Port(harness, harness.counts, relay_step.poller.describe_outage)
        relay_step.on_stop.callback(port.close)
        port.open()

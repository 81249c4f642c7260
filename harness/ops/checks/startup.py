"""The bootstep that stops a misconfigured worker from starting."""

import logging
from typing import Any

from celery import bootsteps

from harness.core.errors import ConfigError
from harness.core.tracers import untraced
from harness.db.timeouts.silence import DETECTOR
from harness.features.sources.source import chosen_sources
from harness.ops.checks.facts import Facts, Options
from harness.ops.checks.jobs import acknowledge_late
from harness.ops.checks.run import at_start
from harness.runtime import Runtime
from harness.worker.spawning.inheritance import on_spawn

log = logging.getLogger("harness")


class CheckStep(bootsteps.Step):
    """Run the startup checks. Celery instantiates every step before it creates any, so nothing has started yet."""

    @untraced()
    def __init__(self, worker: Any, **kwargs: Any) -> None:
        super().__init__(worker, **kwargs)
        harness = Runtime.of(worker.app)
        try:
            at_start(harness, _read_options(worker))
            if harness.settings.receive != "off" and harness.sources:
                chosen_sources(harness)
        except ConfigError as error:
            log.critical("%s", error)
            raise SystemExit("harness: the worker cannot start; see the CRITICAL line in its log") from None
        DETECTOR.end_idle_thread()  # embedded beat may be forked next
        on_spawn(worker, _apply_corrections)


def _apply_corrections(harness: Runtime) -> None:
    acknowledge_late(Facts(harness, harness.settings, Options()))


def _read_options(worker: Any) -> Options:
    pool = worker.pool_cls
    autoscale = worker.options.get("autoscale")
    if isinstance(autoscale, str):
        autoscale = autoscale.split(",")
    return Options(
        pool=pool.__module__.rpartition(".")[2] if isinstance(pool, type) else pool,
        concurrency=int(autoscale[0]) if autoscale else worker.concurrency,
        time_limit=worker.time_limit,
        soft_time_limit=worker.soft_time_limit,
        prefetch_multiplier=worker.prefetch_multiplier,
        queues=frozenset(worker.app.amqp.queues.consume_from),
    )

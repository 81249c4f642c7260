"""Configure an app's workers, without importing their code into other processes."""

import gc
from contextlib import suppress
from typing import Any

from celery import Celery, signals
from celery.app.defaults import DEFAULTS
from kombu.utils.imports import symbol_by_name

from harness.brokers.messages import is_redis
from harness.core.conf import override_setting, project_keys
from harness.core.errors import ConfigError
from harness.runtime import Runtime, has_harness
lazy from harness.worker.bootsteps import prepare_pool_process
lazy from harness.worker.disabled import disable_if_unusable
lazy from harness.worker.sidecars.process import end_with_worker
lazy from harness.worker.spawning.inheritance import is_spawning

CONSUMER = "harness.worker.consumer:Consumer"
STEP = "harness.wiring:HarnessStep"
DISABLED_STEP = "harness.worker.disabled:DisabledStep"
SPAWN_STEP = "harness.worker.spawning.bootstep:SpawnStep"


def install(app: Celery) -> None:
    """Add the harness to an app's workers without reading the configuration."""
    app.steps["worker"].add(STEP)
    signals.worker_init.connect(_choose_steps)
    signals.celeryd_init.connect(_choose_steps_last)
    signals.worker_process_init.connect(_pool_process_starts)
    signals.beat_embedded_init.connect(_beat_starts_in_worker)
    # Applications also assign settings after the configuration has been loaded.
    for event in (app.on_after_configure, app.on_after_finalize):
        event.connect(_configure, sender=app, weak=False)
    if app.configured:
        # The configuration was already loaded, so the signal will not be sent.
        _configure(app)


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


def _choose_steps_last(**_: Any) -> None:
    """Move behind the application's receivers of `worker_init`, which may configure the database or define jobs."""
    signals.worker_init.disconnect(_choose_steps)
    signals.worker_init.connect(_choose_steps)


def _choose_steps(sender: Any, **_: Any) -> None:
    """Leave out the harness's bootsteps and consumer if it is off."""
    if not has_harness(sender.app):
        return
    harness = Runtime.of(sender.app)
    disable_if_unusable(harness)
    if is_spawning(sender):
        sender.app.steps["worker"].add(SPAWN_STEP)
    with suppress(ConfigError):  # the startup checks report it
        if harness.disabled_reason:
            sender.app.steps["worker"].discard(STEP)
            sender.app.steps["worker"].add(DISABLED_STEP)
            if sender.consumer_cls == CONSUMER:
                sender.consumer_cls = DEFAULTS["worker_consumer"]
        else:
            _import_steps()


def prepare_spawned_process() -> None:
    """Import what a fork would inherit. The bootsteps prepare the process once it has been compared with its worker."""
    _import_steps()
    signals.worker_process_init.disconnect(_pool_process_starts)


def _import_steps() -> None:
    """Import the bootsteps with the garbage collector paused. It would scan the whole application and free nothing."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        symbol_by_name(STEP)
    finally:
        if was_enabled:
            gc.enable()


def _pool_process_starts(**_: Any) -> None:
    prepare_pool_process()


def _beat_starts_in_worker(**_: Any) -> None:
    """Stop embedded beat when the worker dies, so that it does not run alongside its replacement."""
    end_with_worker()

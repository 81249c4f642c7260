"""Define the harness's maintenance tasks and add them to beat's schedule."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import tenacity
from celery import Task

from harness.admin import audit_seals
from harness.admin.maintenance import PRUNE, run_prune, run_scheduled_sweep, run_sweep
from harness.admin.replay import discard_many, replay_many
from harness.core.durations import coerce_duration
from harness.core.errors import ConfigError
from harness.db.errors import DatabaseUnavailable
from harness.observe import report_forgotten
from harness.runtime import Runtime
from harness.settings import override_setting, project_keys
from harness.store.alerts import LEASE
from harness.store.heartbeats import BEAT, HeartbeatSender
from harness.tracking.reaper import LostRunReaper
from harness.watch.alerts import watch_alerts

REPLAY, DISCARD, ALERT, SEAL = "harness.replay", "harness.discard", "harness.alert", "harness.seal"
#: Each periodic task, its interval setting and the default in seconds.
_EVERY = (
    (PRUNE, "prune_every", 3600.0),
    (REPLAY, "replay_every", 60.0),
    (ALERT, "alert_every", 60.0),
    (SEAL, "seal_every", 60.0),
)


def install_tasks(harness: Runtime) -> None:
    """Register the tasks and schedule the periodic ones. All are idempotent and safe to run concurrently."""
    app = harness.app
    options: dict[str, Any] = {"base": Task, "acks_late": True, "shared": False}

    @app.task(name=PRUNE, ignore_result=True, **options)  # type: ignore[untyped-decorator]
    def prune() -> dict[str, int]:
        """Delete expired fences and closed dead letters."""
        _send_heartbeat(harness, PRUNE)
        return _retry_during_outage(harness, partial(run_prune, harness))

    @app.task(name=REPLAY, **options)  # type: ignore[untyped-decorator]
    def replay(letter_ids: list[int] | None = None, actor: str = REPLAY, reason: str | None = None) -> dict[str, int]:
        """Replay the given dead letters, or by default those that their job's `can_replay` accepts."""
        if letter_ids is None:
            _send_heartbeat(harness, REPLAY)
            # Beat's messages expire. Any other caller expects a complete sweep.
            run = run_scheduled_sweep if replay.request.expires else run_sweep
            return _retry_during_outage(harness, partial(run, harness, actor))
        service = harness.settings.service
        return replay_many(harness.database, harness.store, service, letter_ids, actor, harness.events, reason=reason)

    @app.task(name=DISCARD, **options)  # type: ignore[untyped-decorator]
    def discard(letter_ids: list[int], reason: str, actor: str = DISCARD) -> dict[str, int]:
        """Close the given dead letters without running their jobs. Never scheduled."""
        service = harness.settings.service
        return discard_many(harness.database, harness.store, service, letter_ids, actor, harness.events, reason)

    reaper = LostRunReaper()

    @app.task(name=ALERT, ignore_result=True, **options)  # type: ignore[untyped-decorator]
    def alert() -> dict[str, int]:
        """Record lost tracked tasks and send alerts, even if no watch process is running."""
        with suppress(DatabaseUnavailable):
            reaper(harness)
        return _retry_during_outage(harness, partial(run_alert, harness))

    sealer = audit_seals.Sealer()

    @app.task(name=SEAL, ignore_result=True, **options)  # type: ignore[untyped-decorator]
    def seal() -> dict[str, int]:
        """Seal the new rows of the audit log."""
        return _retry_during_outage(harness, lambda: {"sealed": sealer(harness)})

    schedule = partial(_schedule, harness)
    app.on_after_configure.connect(schedule, sender=app, weak=False)
    app.on_after_finalize.connect(schedule, sender=app, weak=False)
    if app.configured:
        schedule(app)


def run_alert(harness: Runtime) -> dict[str, int]:
    """Report dead letters whose worker died before reporting them, and send pending alerts."""
    settings = harness.settings  # read first: it subscribes the log and Sentry
    reported = report_forgotten(harness.database, harness.store, settings.service, harness.events)
    return {"reported": reported, **watch_alerts(harness, timeout=LEASE / 2)}


def _send_heartbeat(harness: Runtime, task: str) -> None:
    """Record that beat's task reached a worker. `harness check` and the watch process read this."""
    HeartbeatSender(harness.database, harness.store.heartbeats, harness.settings.service, BEAT, task).send()


def _retry_during_outage(harness: Runtime, run: Callable[[], dict[str, int]]) -> dict[str, int]:
    """Call `run`, retrying during a short database outage."""
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(DatabaseUnavailable),
        wait=tenacity.wait_random_exponential(multiplier=0.5, max=10),
        stop=tenacity.stop_after_delay(harness.settings.timeouts.outage_hold),
        reraise=True,
    )
    return retrying(run)


def _schedule(harness: Runtime, sender: Any, **_: Any) -> None:
    """Add the periodic tasks to `beat_schedule`. An application's entry with the same name takes precedence."""
    ours: dict[str, Any] = {}
    written = project_keys(sender.conf)
    for name, key, default in _EVERY:
        every = harness.overrides.get(key, sender.conf.get(written.get(f"harness_{key}", ""), default))
        try:
            every = coerce_duration(every)
        except ValueError as error:
            raise ConfigError(f"harness_{key}: {error}") from None
        if every is not None:
            # Expire each message when the next one is due.
            options = {"expires": float(every), "ignore_result": True}
            ours[name] = {"task": name, "schedule": float(every), "options": options}
    theirs = dict(sender.conf.beat_schedule or {})
    if any(name not in theirs for name in ours):
        override_setting(sender.conf, "beat_schedule", {**ours, **theirs})

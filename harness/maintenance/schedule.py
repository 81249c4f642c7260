"""Add the maintenance tasks to beat's schedule. `harness.periodic` registers them."""

from typing import Any

from harness.core.conf import override_setting, project_keys, read_enabled
from harness.core.durations import coerce_duration
from harness.core.errors import ConfigError
from harness.core.task_names import ALERT, PRUNE, REPLAY, SEAL
from harness.runtime import Runtime

#: Each periodic task, its interval setting and the default in seconds.
INTERVALS = (
    (PRUNE, "prune_every", 3600.0),
    (REPLAY, "replay_every", 60.0),
    (ALERT, "alert_every", 60.0),
    (SEAL, "seal_every", 60.0),
)


def read_interval(harness: Runtime, conf: Any, key: str, default: float) -> Any:
    """Return the seconds of an interval setting, or None. The other settings may not be complete yet."""
    every = harness.overrides.get(key, conf.get(project_keys(conf).get(f"harness_{key}", ""), default))
    try:
        return coerce_duration(every)
    except ValueError as error:
        raise ConfigError(f"harness_{key}: {error}") from None


def add_to_schedule(harness: Runtime, sender: Any, **_: Any) -> None:
    """Add the periodic tasks to `beat_schedule`. An application's entry with the same name takes precedence."""
    if not read_enabled(sender.conf, harness.overrides):
        return
    ours: dict[str, Any] = {}
    for name, key, default in INTERVALS:
        if (every := read_interval(harness, sender.conf, key, default)) is not None:
            # Expire each message when the next one is due.
            options = {"expires": float(every), "ignore_result": True}
            ours[name] = {"task": name, "schedule": float(every), "options": options}
    theirs = dict(sender.conf.beat_schedule or {})
    if any(name not in theirs for name in ours):
        override_setting(sender.conf, "beat_schedule", {**ours, **theirs})

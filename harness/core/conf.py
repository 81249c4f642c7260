"""Read and change a Celery configuration, whose keys may have a namespace."""

import os
from collections.abc import Mapping
from typing import Any

from harness.core.errors import ConfigError

_SWITCH = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}


def project_keys(conf: Any) -> dict[str, str]:
    """Map the lower-case name of each setting that the project defines to its original spelling.

    A namespace such as `CELERY` is stripped. Without one, upper-case `HARNESS_*` names count too.
    """
    prefix = str(conf.finalize().prefix or "")
    keys: dict[str, str] = {}
    for key in (key for layer in conf.maps[:-1] for key in layer if isinstance(key, str)):
        if prefix and key.startswith(prefix):
            keys[key.removeprefix(prefix).lower()] = key
        elif key.islower():
            keys[key] = key
        elif key.startswith("HARNESS_") and not prefix:
            keys.setdefault(key.lower(), key)
    return keys


def read_enabled(conf: Any, overrides: Mapping[str, Any]) -> bool:
    """Return `harness_enabled`, without the imports that the other settings need. Raises ConfigError."""
    key = project_keys(conf).get("harness_enabled")
    variable = os.environ.get("HARNESS_ENABLED")
    value = variable or overrides.get("enabled", conf[key] if key else True)
    if (enabled := _SWITCH.get(str(value).strip().lower())) is None:
        raise ConfigError(
            f"{'HARNESS_ENABLED' if variable else 'harness_enabled'} must be true or false, got {value!r}."
        )
    return enabled


def override_setting(conf: Any, name: str, value: Any) -> None:
    """Change a Celery setting, also under the key that the project has given it, such as `CELERY_BEAT_SCHEDULE`."""
    conf[name] = conf[project_keys(conf).get(name, name)] = value

"""Read and change a Celery configuration, whose keys may have a namespace."""

from typing import Any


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


def override_setting(conf: Any, name: str, value: Any) -> None:
    """Change a Celery setting. Before Celery 5.7, a namespaced key such as `CELERY_BEAT_SCHEDULE` hides a plain one."""
    conf[name] = conf[project_keys(conf).get(name, name)] = value

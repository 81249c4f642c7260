"""Tell a new interpreter where to import the worker's app, and which of its values need no import."""

import sys
from contextlib import suppress
from typing import Any

import click
from celery import Celery
from celery.app.utils import find_app

#: Tells Celery that this process was spawned, and so has a copy of the app.
SPAWNED_VARIABLE = "FORKED_BY_MULTIPROCESSING"


def read_app_option(app: Celery) -> str | None:
    """Return the value of `-A`, if this thread runs a `celery` command for `app`."""
    command = click.get_current_context(silent=True)
    name = command and command.find_root().params.get("app")
    with suppress(ImportError, AttributeError, ValueError):  # the option of another program
        if isinstance(name, str) and find_app(name) == app:
            return name
    return None


def locate(app: Celery, *, in_main: bool = False) -> str:
    """Return the import path of an app that was not named with `-A`. Raises LookupError.

    Modules are listed as their imports finish. `in_main` allows the main script, if no module has the app.
    """
    modules = sys.modules.copy()
    names = [name for name in modules if name.partition(".")[0] not in ("__main__", "__mp_main__", "celery")]
    for module_name in [*names, "__main__"] if in_main else names:
        for name, value in dict(getattr(modules[module_name], "__dict__", {})).items():
            if value is app:
                return f"{module_name}:{name}"
    raise LookupError("the Celery app is not an attribute of an importable module")


def is_plain(value: Any) -> bool:
    """Return whether a value can be passed to another process without importing anything."""
    if type(value) is dict:
        return all(map(is_plain, value.items()))
    if type(value) in (list, tuple):
        return all(map(is_plain, value))
    return value is None or type(value) in (str, int, float, bool)


def outline(value: Any) -> Any:
    """Return a copy of `value` in which the names of their types stand for the parts that are not plain."""
    if type(value) is dict:
        return {str(key): outline(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return [*map(outline, value)]
    return value if is_plain(value) else type(value).__name__

"""Notice a global that an after-commit callback reads, and that the handler has assigned since it would have run.

Unlike a closure, a global cannot get its earlier value back for the call, because other code may update it meanwhile.
"""

import sys
import threading
from collections.abc import Mapping
from traceback import walk_stack
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from harness.core.failure import is_application_file
from harness.db.references import find_names, is_application_class, is_application_module


class Global(NamedTuple):
    """A global, or an attribute or item of one. `store` is the instruction that assigns it."""

    name: str
    place: Mapping[str, Any]
    key: str
    value: object
    store: str


def find_globals(function: FunctionType) -> list[Global]:
    """Return the globals that a function of the application reads. None is left out, since it is set on first use."""
    if not is_application_file(function.__code__.co_filename):
        return []
    names, module, found = find_names(function.__code__), function.__globals__, []
    for name in module.keys() & names.get("LOAD_GLOBAL", ()):
        found.append(Global(name, module, name, value := module[name], "STORE_GLOBAL"))
        if type(value) is dict:
            keys = (key for key in names.get("LOAD_CONST", ()) if key in value)
            found += (Global(f"{name}[{key!r}]", value, key, value[key], "STORE_SUBSCR") for key in keys)
        elif place := _get_attributes(value):
            keys = (key for key in names.get("LOAD_ATTR", ()) if key in place)
            found += (Global(f"{name}.{key}", place, key, place[key], "STORE_ATTR") for key in keys)
    return [each for each in found if each.value is not None]


def is_application_concurrent() -> bool:
    """Return whether another thread or job may have assigned a global, which it could also do in a plain task."""
    if threading.current_thread() is not threading.main_thread():
        return True
    others = (frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident())
    return any(is_application_file(frame.f_code.co_filename) for top in others for frame, _ in walk_stack(top))


def _get_attributes(value: Any) -> Mapping[str, Any]:
    kind = type(value)  # not isinstance(), which would evaluate a lazy proxy
    if kind is ModuleType:
        return vars(value) if is_application_module(value) else {}
    is_own = kind is SimpleNamespace or is_application_class(value if kind is type else kind)
    return getattr(value, "__dict__", {}) if is_own and not issubclass(kind, threading.local) else {}

"""Describe a worker's app and harness, and rebuild them in a spawned process."""

import logging
import os
import pickle
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Self

import celery.app.base
from billiard.context import get_spawning_popen, set_spawning_popen
from celery import Celery
from celery.app.utils import find_app

from harness.core.text import summarize_error
from harness.runtime import Runtime
from harness.worker.app_copies import SPAWNED_VARIABLE, is_plain, locate, read_app_option

log = logging.getLogger("harness")


@dataclass(frozen=True)
class Values:
    """A mapping's values, each pickled by itself, so that one which cannot be passed does not lose the others."""

    plain: dict[str, Any]
    pickled: dict[str, bytes]

    @classmethod
    def pack(cls, values: Mapping[str, Any]) -> Self:
        plain = {name: value for name, value in values.items() if is_plain(value)}
        others = {name: _pickle(value) for name, value in values.items() if name not in plain}
        return cls(plain, {name: data for name, data in others.items() if data is not None})

    def fill(self, target: MutableMapping[str, Any]) -> None:
        """Copy the values to `target`, but keep the objects that it has, which the application may refer to."""
        target.update(self.plain)
        for name, data in self.pickled.items():
            if target.get(name) is None:
                with suppress(Exception):  # unpickling can raise anything, and the comparison names what is lost
                    target[name] = pickle.loads(data)

    def update(self, target: MutableMapping[str, Any]) -> None:
        """Copy the values to `target`, and replace the objects that differ."""
        target.update(self.plain)
        for name, data in self.pickled.items():
            if _pickle(target.get(name)) != data:
                with suppress(Exception):  # unpickling can raise anything, and the comparison names what is lost
                    target[name] = pickle.loads(data)


def _pickle(value: object) -> bytes | None:
    # While billiard spawns, pickling one of its pipes would add a descriptor to the new process.
    spawning = get_spawning_popen()
    set_spawning_popen(None)
    try:
        return pickle.dumps(value)
    except Exception:  # a `__reduce__` can raise anything
        return None
    finally:
        set_spawning_popen(spawning)


def find_names(app: Celery) -> list[str]:
    """Return the names under which a spawned process may be able to import the app: that in `-A`, then its origin."""
    option = read_app_option(app)
    names = [option] if option else []
    with suppress(LookupError):
        origin = locate(app, in_main=option is None)
        if option is None or origin.partition(":")[0] != option.partition(":")[0]:  # no module runs a second time
            names.append(origin)
    return names


@dataclass(frozen=True)
class AppSnapshot:
    """A worker's app. Unpickling this imports none of the application."""

    names: list[str]
    #: The app's `class`, and the arguments from which Celery builds its copy.
    constructor: Values
    celery_settings: Values
    harness_settings: Values
    keywords: Values
    disabled_reason: str

    @classmethod
    def take(cls, harness: Runtime, names: list[str]) -> Self:
        app = harness.app
        constructor: dict[str, Any] = app.__reduce_keys__() | {"class": type(app)}
        changes = dict(constructor.pop("changes"))
        ours = {key: changes.pop(key) for key in [*changes] if "harness_" in str(key).lower()}
        keywords = _read_keywords(harness)
        pack = Values.pack
        return cls(names, pack(constructor), pack(changes), pack(ours), pack(keywords), harness.disabled_reason)

    def restore(self) -> Runtime:
        """Import the app and its tasks, or else build Celery's copy of it. Return its harness."""
        with _defining_own_tasks():
            app = next((each for each in map(self._import, self.names) if each is not None), None)
            if app is not None:
                self._load(app)
        if app is None:
            self._load(app := self._copy())
        harness = Runtime.of(app)
        has_read_other_keywords = "settings" in vars(harness) and self._adds_keywords(harness)
        self.keywords.fill(harness.overrides)
        if has_read_other_keywords:
            harness.forget_settings()
        harness.disabled_reason = self.disabled_reason
        return harness

    def _adds_keywords(self, harness: Runtime) -> bool:
        own = _read_keywords(harness)
        self.keywords.fill(merged := own.copy())
        return merged != own

    def _import(self, name: str) -> Celery | None:
        try:
            app = find_app(name)
        except ImportError, AttributeError:  # only the worker has assigned the name
            return None
        except (Exception, SystemExit) as error:  # the module does what only one process can, such as open a port
            log.warning(
                "This spawned process goes on without %s, whose import failed: %s", name, summarize_error(error)
            )
            return None
        if not isinstance(app, Celery):
            return None
        if app.__reduce_keys__()["config_source"] is None and (source := self._read_constructor()).get("config_source"):
            app.config_from_object(source["config_source"], namespace=source["namespace"])
        return app

    def _copy(self) -> Celery:
        arguments = self._read_constructor()
        app_class: type[Celery] = arguments.pop("class", Celery)
        return app_class(**arguments)

    def _read_constructor(self) -> dict[str, Any]:
        self.constructor.fill(arguments := dict[str, Any]())
        return arguments

    def _load(self, app: Celery) -> None:
        app.set_current()
        changes = dict(app.conf.changes)
        self.celery_settings.update(changes)
        self.harness_settings.fill(changes)
        app.conf.update(changes)  # `include` now lists every module that defines a task
        app.loader.init_worker()


def _read_keywords(harness: Runtime) -> dict[str, Any]:
    if harness.disabled_reason:
        return dict(harness.overrides)
    # Whatever else is lost, the process must not write the rows of another service.
    return harness.overrides | {"service": harness.settings.service, "schema": harness.settings.schema_name}


@contextmanager
def _defining_own_tasks() -> Iterator[None]:
    """Make `@app.task` bind to its app, as in the worker. For the sake of its copy, Celery would share every task."""
    celery.app.base.USING_EXECV = None
    try:
        yield
    finally:
        celery.app.base.USING_EXECV = os.environ[SPAWNED_VARIABLE] = "1"

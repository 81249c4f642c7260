"""Restart a sidecar in a new interpreter, because forking a worker that has threads can copy a lock that is held.

The new process imports the app as any `celery` command would, and applies the worker's configuration. It has neither
the worker's arguments nor its signals, on which an app may start work that must run only once. If the result differs
from the worker's app or runs a thread of the application, the process exits and the worker falls back on forking. It
also forks a sidecar whose application code may rely on the worker's signals.
"""

import inspect
import logging
import os
import pickle
import sys
import threading
import weakref
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery import signals
from celery.app.utils import find_app
from kombu.serialization import registry

from harness.db.timeouts.sockets import identify, open_connections
from harness.failures.frames import is_application_file
from harness.observe.reports import get_sentry_client
from harness.runtime import Runtime
from harness.store.monitoring.heartbeats import RELAY
from harness.worker.app_copies import SPAWNED_VARIABLE, is_plain, locate, outline, read_app_option
from harness.worker.reporting.counters import EventCounter, Pipe
from harness.worker.sidecars.election import get_roles
from harness.worker.sidecars.health import Pulse
from harness.worker.sidecars.process import prepare_child, remember_parent, run_sidecar

log = logging.getLogger("harness")

#: The exit code of a process that could not reproduce the worker's app.
DIFFERENT_APP = 78
#: The descriptors on which a sidecar sends its counts and its pulses to the worker.
_COUNTS = 3
_PULSES = 4


@dataclass(frozen=True)
class Launch:
    """The worker's state. It includes passwords, so a fresh process reads it from standard input, not its arguments."""

    app: str
    program: str
    changes: dict[str, Any]
    description: dict[str, Any]
    worker: str
    parent: int
    loglevel: int
    logfile: str | None
    is_counted: bool


class Launcher:
    """Start sidecars for Celery's `worker`. Create it in the thread that runs the `celery` command."""

    def __init__(self, harness: Runtime, worker: Any) -> None:
        self.harness = harness
        self.worker = worker
        self._app_option = read_app_option(harness.app)

    def would_fork_share_connections(self, role: str) -> bool:
        """Return whether application code in a forked sidecar could inherit a connection that tasks use or close."""
        if not _calls_application(self.harness, role):
            return False
        # A fork drops the harness's own connections. The standard streams may be sockets, as they are under systemd.
        harmless = {*self.harness.database.list_sockets(), *map(identify, range(3))}
        return not harmless.issuperset(open_connections().values())

    def spawn(self, role: str, pulses: Pipe) -> int:
        """Start a sidecar and return its process ID. Raises LookupError if the app is not importable, or OSError."""
        harness = self.harness
        worker = self.worker
        launch = Launch(
            app=self._app_option or locate(harness.app),
            program=sys.argv[0],
            changes={key: value for key, value in harness.app.conf.changes.copy().items() if is_plain(value)},
            description=describe(harness),
            worker=worker.hostname,
            parent=os.getpid(),
            loglevel=worker.loglevel,
            logfile=worker.logfile if isinstance(worker.logfile, str) else None,
            is_counted=harness.counts is not None,
        )
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "CELERY_SKIP_CHECKS": "true"}
        environment.pop(SPAWNED_VARIABLE, None)
        command = [sys.executable, "-P", "-m", __name__, role]
        reader, writer = os.pipe()
        with open(writer, "wb") as stream:
            descriptors = [(os.POSIX_SPAWN_DUP2, reader, 0)]
            if launch.is_counted:
                descriptors.append((os.POSIX_SPAWN_DUP2, harness.counts.inward.writer, _COUNTS))
            descriptors.append((os.POSIX_SPAWN_DUP2, pulses.writer, _PULSES))
            try:
                pid = os.posix_spawn(sys.executable, command, environment, file_actions=descriptors)
            finally:
                os.close(reader)
            pickle.dump(vars(launch), stream)
        return pid


def may_need_worker_signals(harness: Runtime, role: str) -> bool:
    """Return whether a sidecar calls application code, such as `can_replay`, and the app has startup receivers.

    Those may set up anything that this code uses, which no comparison of the two apps would show.
    """
    startup = (signals.celeryd_init, signals.worker_init, signals.celeryd_after_setup)
    receivers = [receiver for signal in startup for _, receiver in signal.receivers]
    is_own = partial(_is_application_code, packages=_list_packages(harness))
    return _calls_application(harness, role) and any(map(is_own, receivers))


def _calls_application(harness: Runtime, role: str) -> bool:
    is_own = partial(_is_application_code, packages=_list_packages(harness))
    return bool(role != RELAY and get_roles(harness).get(role)) or any(map(is_own, harness.events._subscribers))


def _list_packages(harness: Runtime) -> set[str]:
    return {task.__module__.partition(".")[0] for task in harness.app.tasks.values()} - {"celery", "harness"}


def _find_application_thread(harness: Runtime) -> threading.Thread | None:
    """Return a thread that runs the application's code or APScheduler. Those of other libraries are harmless."""
    packages = _list_packages(harness) | {"apscheduler"}
    for thread in threading.enumerate():
        functions = (getattr(thread, "_target", None), getattr(thread, "function", None), type(thread).run)
        if any(_is_application_code(function, packages) for function in functions if function is not None):
            return thread
    return None


def _is_application_code(function: Any, packages: Collection[str]) -> bool:
    """Return whether a function is the application's, which may be installed as one of `packages`."""
    function = function() if isinstance(function, weakref.ref) else function
    module = inspect.getmodule(getattr(function, "func", function))
    is_in_package = module is not None and module.__name__.partition(".")[0] in packages
    return is_in_package or is_application_file(getattr(module, "__file__", None))


def describe(harness: Runtime) -> dict[str, Any]:
    """Return the facts about an app that a sidecar depends on, by the name under which a difference is logged."""
    settings = harness.settings
    conf = harness.app.conf
    engine = harness.database.engine
    hooks: list[Any] = [engine.dialect.dispatch.do_connect, engine.pool.dispatch.connect]
    subscribers = [each for each in harness.events._subscribers if not isinstance(each, EventCounter)]
    return {
        "settings": {name: outline(getattr(settings, name)) for name in type(settings).model_fields},
        "database": harness.database_url,
        "connection hooks": [len(each.listeners) for each in hooks],
        "broker": outline([conf.broker_write_url, conf.broker_use_ssl, conf.broker_transport_options]),
        "serializers": sorted(registry.name_to_type),
        "tasks": sorted(harness.app.tasks),
        "sources": sorted(harness.sources),
        "event subscribers": len(subscribers),
        "Sentry client": settings.sentry and get_sentry_client() is not None,
    }


def _load(launch: Launch) -> Runtime:
    """Import and configure the app. Raises LookupError if it differs from the worker's."""
    app = find_app(launch.app)
    app.set_current()
    app.conf.update(launch.changes)  # `include` now lists every module that defines a task
    app.loader.import_default_modules()
    harness = Runtime.of(app)
    harness.tasks()  # finalizes the app, and defines the built-in jobs
    app.log.setup(launch.loglevel, launch.logfile, hostname=launch.worker)
    if different := [name for name, value in describe(harness).items() if value != launch.description[name]]:
        raise LookupError(f"importing {launch.app} does not give the worker's {' and '.join(different)}")
    if thread := _find_application_thread(harness):
        raise LookupError(f"importing {launch.app} starts the thread {thread.name}, which the worker runs already")
    return harness


def main(role: str) -> int:
    """Run a sidecar for the worker that started this process, and return the exit code."""
    launch = Launch(**pickle.load(sys.stdin.buffer))
    remember_parent(launch.parent)
    prepare_child()
    os.set_inheritable(_PULSES, False)
    sys.argv = [launch.program, "harness", role]  # an app that finds "worker" there may start its background work
    try:
        harness = _load(launch)
    except (Exception, SystemExit) as error:
        log.warning("Cannot start the %s in a fresh process, so the worker forks it: %s", role, error)
        return DIFFERENT_APP
    if launch.is_counted:
        os.set_inheritable(_COUNTS, False)
        harness.events.subscribe(EventCounter(Pipe((-1, _COUNTS))))
    return run_sidecar(harness, role, launch.worker, Pulse(Pipe((-1, _PULSES))))


if __name__ == "__main__":
    code = main(sys.argv[1])
    sys.stderr.flush()
    os._exit(code)  # as after a fork: the app's threads and exit handlers belong to the worker

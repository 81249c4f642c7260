"""Run the relay and the watch as threads of the worker's main process, in an app without jobs or sources."""

import copy
import logging
import sys
import threading
import time
from collections.abc import Collection
from functools import cached_property

from kombu.utils.compat import detect_environment

from harness.core.tracers import untraced
from harness.db.pooling.quota import OneAtATime
from harness.jobs.activation import has_jobs, on_first_job
from harness.runtime import Runtime
from harness.store.monitoring.heartbeats import RELAY, WATCH
from harness.worker.extensions import get_extensions
from harness.worker.pool.inherited_locks import delay_unsafe_forks
from harness.worker.sidecars.health import SidecarHealth

log = logging.getLogger("harness")


def list_thread_roles(harness: Runtime) -> set[str]:
    """Return the roles that run in threads until the app defines a job. On gevent, a query would block every task."""
    if harness.sources or detect_environment() != "default":
        return set()
    settings = harness.settings
    return {role for role, where in ((RELAY, settings.relay), (WATCH, settings.watch)) if where == "worker"}


def preload_for_threads(harness: Runtime) -> None:
    """Do the threads' slow imports before the pool starts. Later, they would delay a new pool process."""
    if not has_jobs(harness.app):
        for role in list_thread_roles(harness):
            get_extensions(harness).sidecars[role].preload(harness)


def bypass_django_pools() -> None:
    """Have the calling thread open Django connections of its own, for the schedule and for subscribers.

    It would otherwise take one from the tasks' pool, or open a pool that forked processes inherit without its threads.
    """
    if "django.db" not in sys.modules:
        return
    from django.conf import settings
    from django.db import connections

    for alias, database in connections.settings.items() if settings.configured else ():
        if database["OPTIONS"].get("pool"):
            options = {name: value for name, value in database["OPTIONS"].items() if name != "pool"}
            connections[alias].settings_dict = database | {"OPTIONS": options}


class SidecarThreads:
    """The sidecar threads of the worker with the node name `worker`. Its `Supervisor` serialises the calls.

    A thread cannot be killed. One that hangs counts as failing until it returns, so that another worker takes over.
    """

    def __init__(self, harness: Runtime, worker: str, health: dict[str, SidecarHealth]) -> None:
        self.harness = harness
        self.worker = worker
        self._health = health
        self._running: dict[str, tuple[threading.Thread, threading.Event]] = {}
        self._roles = list_thread_roles(harness) & health.keys()
        if self._roles:
            on_first_job(harness.app, self._roles.clear)

    def covers(self, role: str) -> bool:
        """Return whether a role needs no process. After the first job, one starts when the thread has ended."""
        return role in self._roles or role in self._running

    def run_only(self, roles: Collection[str], now: float) -> None:
        """Start the threads in `roles` that are not running, and tell the others to stop."""
        wanted = self._roles.intersection(roles)
        for role, (thread, stop) in list(self._running.items()):
            if not thread.is_alive():
                self._note_end(role, now, has_crashed=not stop.is_set())
                stop.set()  # for the threads that it has started
            elif role not in wanted and not stop.is_set():
                log.info("This worker stops the thread of the %s.", role)
                stop.set()
        for role in sorted(wanted - self._running.keys()):
            if self._health[role].may_start(now):
                self._start(role, now)

    def stop(self) -> None:
        """Tell every thread to stop."""
        for _, stop in self._running.values():
            stop.set()

    def join(self, deadline: float) -> None:
        """Wait for the threads until the monotonic time `deadline`."""
        for role, (thread, _) in list(self._running.items()):
            thread.join(max(0.0, deadline - time.monotonic()))
            self._note_end(role, time.monotonic(), has_crashed=False)

    @cached_property
    def _runtime(self) -> Runtime:
        """The harness with a pool of its own, so that no task's acknowledgement waits for a sidecar's query."""
        runtime = copy.copy(self.harness)
        runtime.database = self.harness.database.clone()
        runtime.database.quota = OneAtATime()
        vars(runtime).pop("shared", None)
        return runtime

    def _start(self, role: str, now: float) -> None:
        delay_unsafe_forks()
        stop = threading.Event()
        thread = threading.Thread(target=self._run, args=(self._runtime, role, stop), name=f"harness-{role}")
        thread.daemon = True
        self._health[role].note_start(now)
        thread.start()
        self._running[role] = thread, stop
        log.info("This worker is elected to run the %s, in a thread.", role)

    @untraced()
    def _run(self, runtime: Runtime, role: str, stop: threading.Event) -> None:
        def pulse(succeeded: bool = True) -> None:
            self._health[role].note_pass(time.monotonic(), succeeded=succeeded)

        run = get_extensions(self.harness).sidecars[role].run_in_thread
        assert run is not None
        try:
            bypass_django_pools()
            run(runtime, self.worker, pulse, stop)
        except BaseException:
            log.exception("%s: exited with an error; the worker will restart it", role)

    def _note_end(self, role: str, now: float, *, has_crashed: bool) -> None:
        del self._running[role]
        if has_crashed:
            self._health[role].note_crash(now)
        else:
            self._health[role].note_stop(now)
        if not self._running:
            self._runtime.database.dispose()

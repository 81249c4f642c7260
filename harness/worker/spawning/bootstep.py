"""The bootstep of a worker that spawns, and the start of its pool processes and embedded beat."""

import logging
import mmap
import os
import signal
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import billiard
from billiard import reduction
from billiard.context import get_spawning_popen
from celery import Celery, Task, bootsteps
from celery._state import _get_active_apps
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.fixups.django import DjangoFixup
from celery.worker.components import Beat, Pool

from harness.core.conf import project_keys
from harness.jobs.activation import has_jobs
from harness.runtime import Runtime
from harness.worker import install
from harness.worker.sidecars.process import end_with_worker, remember_parent
from harness.worker.spawning.comparison import Expectations
from harness.worker.spawning.inheritance import BEFORE_IMPORT, get_calls, map_shared_memory
from harness.worker.spawning.snapshot import AppSnapshot, find_names

log = logging.getLogger("harness")

#: Seconds in which a process must have imported the app and the harness. Celery's default of 4 is meant for a fork.
START_TIMEOUT = 60.0
#: The attributes of a task that hold its running request, or act on it through the app's broker or result backend.
_REQUEST_ATTRIBUTES = ("request_stack", "retry", "update_state", "send_event", "replace", "add_to_chord")


@dataclass(frozen=True)
class Parent:
    """The state that a worker passes to a spawned process. `expectations` is None if the harness is off."""

    pid: int
    is_main_thread: bool
    before_import: list[Callable[[], object]]
    snapshot: AppSnapshot
    expectations: Expectations | None

    def restore(self) -> Runtime:
        """Rebuild the worker's app in this process, and return its harness."""
        # A fork server stands between the worker and its processes.
        pid = self.pid if billiard.get_start_method() == "spawn" else os.getppid()
        remember_parent(pid, by_main_thread=self.is_main_thread)
        for call in self.before_import:
            call()
        return self.snapshot.restore()


class SpawnStep(bootsteps.StartStopStep):
    """Send the pool processes and embedded beat a `Parent` instead of Celery's copy of the app."""

    requires = (Pool,)

    def create(self, worker: Any) -> None:
        self._harness = Runtime.of(worker.app)
        self._names = find_names(self._harness.app)
        self._expectations: Expectations | None = None
        self._refused = map_shared_memory(worker, 1)
        if issubclass(worker.pool_cls, PreforkPool):
            worker.pool.Pool = self._extend(worker.pool.Pool, worker)
            worker.pool.BlockingPool = self._extend(worker.pool.BlockingPool, worker)
        if worker.blueprint.steps[Beat.name].enabled:
            reduction.register(type(self._harness.app), self._reduce_app)

    def has_refused_jobs(self) -> bool:
        """Return whether the latest pool process runs no job."""
        return bool(self._refused[0])

    def __reduce__(self) -> tuple[Any, ...]:
        """Arrive in a spawned process as a `Parent`, with the configuration that the worker has at this moment."""
        harness = self._harness
        if self._expectations is None and not harness.disabled_reason:
            self._expectations = Expectations.read(harness)
        is_main_thread = threading.current_thread() is threading.main_thread()
        snapshot = AppSnapshot.take(harness, self._names)
        return Parent, (os.getpid(), is_main_thread, BEFORE_IMPORT, snapshot, self._expectations)

    def _reduce_app(self, app: Celery) -> Any:
        is_ours = app is self._harness.app and get_spawning_popen() is not None
        return (_restore_app, (self,)) if is_ours else app.__reduce__()

    def _extend(self, base: Any, worker: Any) -> type:
        ours = (self, get_calls(worker), self._refused)

        class SpawningPool(base):  # type: ignore[misc]
            def __init__(self, *args: Any, initializer: Any, initargs: tuple[Any, ...], **options: Any) -> None:
                if "worker_proc_alive_timeout" not in project_keys(worker.app.conf):
                    options["proc_alive_timeout"] = START_TIMEOUT
                arguments = (*ours, initializer, *initargs[1:])
                super().__init__(*args, initializer=_start_pool_process, initargs=arguments, **options)

        return SpawningPool


def _start_pool_process(
    parent: Parent, calls: list[Any], refused: mmap.mmap, initialize: Callable[..., None], *arguments: Any
) -> None:
    """Run Celery's initializer, `initialize`, for the rebuilt app."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # as Celery does before it imports the app
    harness = parent.restore()
    end_with_worker(signal.SIGKILL)
    if (expected := parent.expectations) is None:
        initialize(harness.app, *arguments)
        _share_requests(harness.app)
        return
    install.prepare_spawned_process()
    harness.tasks()  # Celery builds the tracers of the built-in jobs too
    # The application may complete its setup on `worker_process_init`. It may also change it there, as after a fork.
    is_incomplete = bool(expected.list_differences(harness))
    initialize(harness.app, *arguments)
    if is_incomplete:
        expected.enforce(harness)
    expected.restore_others(harness)
    refusal = harness.refusal if has_jobs(harness.app) else None
    refused[0] = refusal is not None
    if refusal is not None:
        log.critical("%s", refusal.message)
    if has_jobs(harness.app):  # never later: it closes the connections, which would roll back a running task's writes
        _install_django_fixup(harness.app)
    for function, values in calls:
        function(harness, *values)
    _share_requests(harness.app)  # after tracking has wrapped `update_state`
    log.info("This spawned pool process has started.")  # the worker says that it is ready without waiting for it


def _install_django_fixup(app: Celery) -> None:
    """Have Celery close Django's connections around each task. It arranges that on `worker_init`, so only for forks."""
    for fixup in app._fixups:
        if isinstance(fixup, DjangoFixup):
            fixup.worker_fixup.install()


def _restore_app(parent: Parent) -> Celery:
    harness = parent.restore()
    if parent.expectations is not None:
        if parent.expectations.list_differences(harness):
            parent.expectations.enforce(harness)
        parent.expectations.restore_others(harness)
    return harness.app


def _share_requests(app: Celery) -> None:
    """Give the tasks of the other apps the requests of their copies in `app`. No other app is finalized.

    The worker runs its own copy of such a task. In a spawned process, Celery makes the task's global name refer to that
    copy. Here the name keeps its app, so that `delay()` reaches the same broker and harness as it does in the worker.
    """
    for other in set(_get_active_apps()) - {app}:
        for task in other._tasks.values():
            _share_request(app, task)
        for lazy_task in other._pending:
            lazy_task.__then__(_share_request, app, lazy_task)


def _share_request(app: Celery, task: Task) -> None:
    if (copy := app.tasks.get(task.name)) is not None:
        for name in _REQUEST_ATTRIBUTES:
            setattr(task, name, getattr(copy, name))

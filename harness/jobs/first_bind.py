"""Keep other threads from using a job that is not bound yet.

Celery creates a decorated task on its first use, and registers it before binding it. Binding a job takes long enough
for another thread to find it in the registry.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import Celery

from harness.core.forks import PerProcess

#: Seconds to wait for another thread's `bind`. It runs the application's hooks, which may be waiting for this thread.
_PATIENCE = 10.0


class FirstBind:
    """Intercepts the public attributes of a task until its class is bound, and so costs nothing afterwards."""

    def __init__(self, job: Any, app: Celery) -> None:
        self._job = job
        self._app = app
        self._creator = threading.current_thread()
        self._lock: PerProcess[Any] = PerProcess(threading.RLock)
        self._is_bound = False

        def get_attribute(task: Any, name: str) -> Any:
            if name != "bind" and not name.startswith("_"):  # Celery reads those with its finalize lock
                self._ensure_bound()
            return super(job, task).__getattribute__(name)

        job.__getattribute__ = get_attribute

    @contextmanager
    def take_turn(self) -> Iterator[bool]:
        """Yield whether this thread should bind the class. If not, another thread is doing that.

        A thread that is finalizing the app does not wait, because the other's hooks may need Celery's finalize lock.
        """
        with self._hold_lock(0 if self._app._finalize_mutex._is_owned() else _PATIENCE) as is_held:
            yield is_held
            if is_held and not self._is_bound:
                self._is_bound = True
                del self._job.__getattribute__

    def _ensure_bound(self) -> None:
        if threading.current_thread() is self._creator or self._lock.get()._is_owned():
            return
        with self._hold_lock(_PATIENCE) as is_held:
            # The creator has not got that far, has found the definition invalid, or was left behind by a fork.
            if is_held and not self._is_bound:
                self._job.bind(self._app)

    @contextmanager
    def _hold_lock(self, seconds: float) -> Iterator[bool]:
        self._app.conf.get("task_annotations")  # loading the configuration takes a lock, and its receivers use tasks
        lock = self._lock.get()
        is_held = lock.acquire(timeout=seconds)
        try:
            yield is_held
        finally:
            if is_held:
                lock.release()

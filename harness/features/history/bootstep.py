"""Run the history's thread for as long as the worker runs tasks."""

from typing import Any

from celery import bootsteps

from harness.features.history.recorder import HistoryRecorder
from harness.runtime import Runtime
from harness.worker.bootsteps import RelayStep, ThreadsStep, find_step
from harness.worker.extensions import get_extensions


class HistoryStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Start the recorder after the pool has forked, and close it after the pool's last task."""

    requires = (ThreadsStep,)

    def start(self, worker: Any) -> None:
        for listener in get_extensions(Runtime.of(worker.app)).run_listeners:
            if isinstance(listener, HistoryRecorder):
                listener.start()
                find_step(worker, RelayStep).on_stop.callback(listener.close)

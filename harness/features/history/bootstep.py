"""Run the history's thread for as long as the worker runs tasks."""

from typing import Any

from celery.concurrency.prefork import TaskPool as PreforkPool

from harness.features.history.recorder import HistoryRecorder
from harness.runtime import Runtime
from harness.worker.bootsteps import OuterStep
from harness.worker.extensions import get_extensions


class HistoryStep(OuterStep):
    """Start the recorder after the pool has forked, and close it after the pool's last task."""

    def create(self, worker: Any) -> None:
        listeners = get_extensions(Runtime.of(worker.app)).run_listeners
        self._recorders = [each for each in listeners if isinstance(each, HistoryRecorder)]

    def start_threads(self, worker: Any) -> None:
        for recorder in self._recorders:
            recorder.shares_arguments = not isinstance(worker.pool, PreforkPool)
            recorder.start()

    def stop(self, worker: Any) -> None:
        for recorder in self._recorders:
            recorder.close()

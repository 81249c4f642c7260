"""The bootstep that samples the runs of tracked tasks for `harness adopt`."""

from functools import partial
from typing import Any

from celery import bootsteps
from celery.concurrency.prefork import TaskPool as PreforkPool

from harness.features.tracking.bootstep import TrackingStep
from harness.features.tracking.selection import tracked_tasks
from harness.ops.adoption.observer import Observer, Sampler, observe_engines
from harness.ops.adoption.profile import Collector
from harness.runtime import Runtime
from harness.worker.bootsteps import find_step
from harness.worker.spawning.inheritance import map_shared_memory, on_spawn

#: Keeps a spawned process's observer alive, since Celery's signals refer to it weakly.
_observers: list[Observer] = []


class ObserverStep(bootsteps.Step):
    """Observe the tracked tasks, and have the journal's thread store their profiles."""

    requires = (TrackingStep,)

    def include_if(self, worker: Any) -> bool:
        settings = Runtime.of(worker.app).settings
        return bool(settings.track and settings.track_observe)

    def create(self, worker: Any) -> None:
        harness = Runtime.of(worker.app)
        collector = Collector()
        pool = worker.pool_cls.__module__.rpartition(".")[2]
        tasks = tracked_tasks(harness)
        sampler = Sampler([task.name for task in tasks], map_shared_memory(worker, Sampler.count_bytes(len(tasks))))
        self.observer = Observer(tasks, collector, pool, sampler)
        on_spawn(worker, _observe_spawned_process, collector, pool, sampler)
        if not issubclass(worker.pool_cls, PreforkPool):
            observe_engines()  # adding listeners is not safe while other threads use an engine
        find_step(worker, TrackingStep).journal.after_write.append(partial(_save, collector, harness))


def _observe_spawned_process(harness: Runtime, collector: Collector, pool: str, sampler: Sampler) -> None:
    _observers.append(Observer(tracked_tasks(harness), collector, pool, sampler))


def _save(collector: Collector, harness: Runtime, is_last: bool) -> None:
    collector.save(harness, force=is_last)

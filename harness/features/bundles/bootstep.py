"""The bootstep that prepares a worker for bundles."""

import mmap
from functools import partial
from typing import Any

from celery import bootsteps, signals

from harness.features.bundles.child import QUOTA
from harness.features.bundles.progress import MEMORY_BYTES, map_progress_memory, use_progress_memory
from harness.jobs.activation import has_jobs, on_first_job
from harness.runtime import Runtime
from harness.worker.spawning.inheritance import is_spawning, map_shared_memory, on_spawn


class BundlesStep(bootsteps.Step):
    """Set up what the pool processes inherit. Celery creates every step before it starts the pool."""

    def create(self, worker: Any) -> None:
        if is_spawning(worker):
            use_progress_memory(memory := map_shared_memory(worker, MEMORY_BYTES))
            on_spawn(worker, _prepare_spawned_process, memory)
            return
        map_progress_memory()
        on_first_job(worker.app, partial(signals.worker_process_init.connect, QUOTA.install))


def _prepare_spawned_process(harness: Runtime, memory: mmap.mmap) -> None:
    use_progress_memory(memory)
    if has_jobs(harness.app):
        QUOTA.install()

"""The bootstep that prepares a worker for bundles."""

from functools import partial
from typing import Any

from celery import bootsteps, signals

from harness.features.bundles.progress import map_progress_memory
from harness.features.bundles.recycling import QUOTA
from harness.jobs.activation import on_first_job


class BundlesStep(bootsteps.Step):  # type: ignore[misc]
    """Set up what the pool processes inherit. Celery creates every step before it starts the pool."""

    def create(self, worker: Any) -> None:
        map_progress_memory()
        on_first_job(worker.app, partial(signals.worker_process_init.connect, _install_quota))


def _install_quota(**_: Any) -> None:
    QUOTA.install()

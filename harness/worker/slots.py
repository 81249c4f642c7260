"""Keep a prefork pool on `harness://` from having more slots than processes.

billiard frees a slot for each result, and another for each process that exits. A recycled process thus adds one. With a
broker, the extra tasks wait in the pool unacknowledged. Here a task is acknowledged once it has a slot, so a killed
worker would lose them all.
"""

from typing import Any

from celery import bootsteps
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.worker.components import Pool

from harness.brokers.postgresql import is_postgresql
from harness.worker.early_acks import count_pending_acks


class SlotsStep(bootsteps.Step):  # type: ignore[misc]
    """Have a process that exits free a slot only if one is missing."""

    requires = (Pool,)

    def create(self, worker: Any) -> None:
        if isinstance(worker.pool, PreforkPool) and is_postgresql(worker.app.conf):
            worker.pool.Pool = _extend(worker.pool.Pool)


def _extend(base: Any) -> type:
    class CountingPool(base):  # type: ignore[misc]
        def _maintain_pool(self) -> None:
            exit_codes = self._join_exited_workers()
            self._repopulate_pool(exit_codes)
            # The exit code does not tell: a recycled process also loses the slot of a revoked task that was sent to it.
            for _ in exit_codes:
                taken = count_pending_acks() + sum(not result.ready() for result in [*self._cache.values()])
                if taken + self._putlock.value < self._putlock.initial_value:
                    self._putlock.release()

    return CountingPool

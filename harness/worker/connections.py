"""Keep a worker's PostgreSQL connections to those that plain Celery would have, plus one in its main process."""

from typing import Any

from celery import signals
from kombu.utils.compat import detect_environment

from harness.db.idle import IdleCloser
from harness.db.lending import Lender, SessionsLender
from harness.runtime import Runtime


def prepare_worker(harness: Runtime, worker: Any) -> None:
    """Set up the main process of Celery's `worker`, before it connects or forks."""
    database = harness.database
    lender = database.lender = _create_lender(harness) if detect_environment() == "default" else None
    if not getattr(worker.pool_cls, "uses_semaphore", False):  # all tasks run in this process
        database.fit_pool(worker.concurrency + 1)  # and the shared connection
        if lender is not None:
            signals.task_prerun.connect(lender.enable)
            IdleCloser(database, keep=1)


def prepare_pool_process(harness: Runtime) -> None:
    """Let a new pool process keep a second connection only while it is in use."""
    database, pool_size = harness.database, harness.settings.pool_size
    harness.adapters.prepare_process()
    if database.lender is not None:
        database.lender.enable()
        IdleCloser(database, keep=0)
    elif any(job.steps for job in harness.jobs().values()):  # they run transactions beside the job's
        database.fit_pool(pool_size + 1)
        IdleCloser(database, keep=pool_size)


def _create_lender(harness: Runtime) -> Lender | None:
    adapters = harness.adapters
    if adapters.django_alias is not None:
        from harness.db.django_lending import DjangoLender

        return DjangoLender(harness.database, adapters.django_alias)
    return None if adapters.sessions is None else SessionsLender(harness.database, adapters.sessions)

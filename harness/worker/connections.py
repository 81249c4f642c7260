"""Keep a worker's PostgreSQL connections to those that plain Celery would have, plus one in its main process."""

from functools import partial
from typing import Any

from celery import signals
from celery.concurrency.thread import TaskPool as ThreadPool
from kombu.utils.compat import detect_environment

from harness.db.pooling.idle import IdleCloser
from harness.db.pooling.quota import SHARED_CONNECTIONS, Quota
from harness.jobs.activation import has_jobs, on_first_job
from harness.runtime import Runtime
from harness.transaction.app_connections import AppConnections
from harness.transaction.second_connection import detect_pooler, is_pooled, note_pooler
from harness.transaction.sqlalchemy.idle_pool import EngineConnections
from harness.worker.spawning.inheritance import Current, on_spawn


def prepare_worker(harness: Runtime, worker: Any) -> None:
    """Set up the main process of Celery's `worker`, before it connects or forks."""
    database = harness.database
    pool_size = harness.settings.pool_size
    _prepare_database(harness, has_threads=issubclass(worker.pool_cls, ThreadPool))
    on_spawn(worker, _prepare_spawned_process, Current(partial(is_pooled, database)))
    if not getattr(worker.pool_cls, "uses_semaphore", False):  # all tasks run in this process
        database.fit_pool(worker.concurrency + 1)  # for the jobs' own transactions, and the shared connection
        database.quota = Quota(max(SHARED_CONNECTIONS, pool_size))
        IdleCloser(database, keep=pool_size)
        if database.app_connections is not None:
            signals.task_prerun.connect(database.app_connections.enable)


def prepare_pool_process(harness: Runtime) -> None:
    """Let a new pool process keep a second connection only while it is in use."""
    database = harness.database
    pool_size = harness.settings.pool_size
    harness.adapters.prepare_process(has_jobs=has_jobs(harness.app))
    if database.app_connections is not None:
        database.app_connections.enable()
        IdleCloser(database, keep=0)
    elif any(job.steps for job in harness.jobs().values()):  # they may write beside the job's transaction
        database.fit_pool(pool_size + 1)
        IdleCloser(database, keep=pool_size)


def _prepare_spawned_process(harness: Runtime, has_pooler: bool | None) -> None:
    _prepare_database(harness, has_threads=False)
    if has_pooler is not None:
        note_pooler(harness.database, has_pooler)
    prepare_pool_process(harness)


def _prepare_database(harness: Runtime, *, has_threads: bool) -> None:
    database = harness.database
    is_green = detect_environment() != "default"
    on_first_job(harness.app, partial(detect_pooler, database))
    database.app_connections = None if is_green else _create_app_connections(harness, has_threads)
    if database.app_connections is not None:
        database.app_connections.has_jobs = False
        on_first_job(harness.app, partial(setattr, database.app_connections, "has_jobs", True))


def _create_app_connections(harness: Runtime, has_threads: bool) -> AppConnections | None:
    adapters = harness.adapters
    if adapters.django_alias is not None:
        from harness.transaction.django.idle_connection import DjangoConnections

        return DjangoConnections(harness.database, adapters.django_alias, may_open=not has_threads)
    return None if adapters.sessions is None else EngineConnections(harness.database, adapters.sessions)

"""Check the private names of other libraries that a guarantee depends on, and whose loss would raise no error."""

import sys
from collections.abc import Iterator
from inspect import CO_OPTIMIZED
from types import CodeType
from typing import Any

from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import Diagnosis, Observation, Severity, check

#: The private names whose loss would be silent, because the harness overrides them or falls back without them. They
#: are listed under the module that uses them, with what depends on each. A worker verifies them at startup.
PRIVATE_NAMES = {
    "celery.app.amqp": {"_create_task_sender": "transactional and confirmed sending"},
    "celery.canvas": {"uuid": "new IDs for each send of a canvas"},
    "celery.worker.request": {
        "_announce_revoked": "dead letters of revoked tasks",
        "_retry_worker_lost": "dead letters of tracked tasks whose process is lost",
        "_success_was_stored": "dead letters of tracked tasks that are redelivered",
    },
    "celery.worker.worker": {"_process_task": "pauses of plain tasks"},
    "celery.worker.consumer.delayed_delivery": {"_setup_delayed_delivery": "reconnecting to RabbitMQ"},
    "celery.concurrency.gevent": {"_quick_put": "ending a stopped task's statements on gevent"},
    "billiard.pool": {
        **dict.fromkeys(("_create_worker_process", "_job_terminated"), "ending a stopped task's statements"),
        **dict.fromkeys(
            ("_maintain_pool", "_join_exited_workers", "_repopulate_pool", "_putlock"),
            "early acknowledgements on harness://",
        ),
    },
    "gevent.timeout": {"_on_expiration": "ending a task's statements at its time limit on gevent"},
    "amqp.channel": dict.fromkeys(("_on_basic_ack", "_on_basic_nack", "_on_basic_return"), "publisher confirms"),
    "amqp.connection": dict.fromkeys(("_on_blocked", "_on_unblocked"), "sending while RabbitMQ blocks publishers"),
    "kombu.connection": {"_init_params": "the timeouts of broker connections"},
    "kombu.messaging": {"_publish": "capturing messages in tests"},
    "kombu.transport.virtual.base": dict.fromkeys(
        ("_deliver", "_purge", "_queue_bind", "_size"), "the queues of harness://"
    ),
    "kombu.transport.redis": {
        **dict.fromkeys(
            ("_brpop_start", "_brpop_read", "_do_restore_message", "_remove_from_indices"), "redelivery on Redis"
        ),
        **dict.fromkeys(
            ("_create_client", "_get_client", "_on_connection_disconnect", "_flush_brpop_reauth"),
            "reconnecting to Redis",
        ),
    },
    "kombu.transport.SQS": dict.fromkeys(("_get_bulk", "_on_messages_ready"), "polling SQS again after an error"),
    "kombu.asynchronous.aws.connection": {"_on_list_ready": "polling SQS again after an error"},
    "sqlalchemy.engine.base": {"_execution_options": "isolation of jobs that share a transaction"},
    "sqlalchemy.engine.default": {"_on_connect_isolation_level": "writes through an engine in autocommit mode"},
    "sqlalchemy.pool.base": {
        "_invalidate_time": "reconnecting in async jobs",
        "_do_return_conn": "the limit on the idle connections of async jobs",
    },
    "sqlalchemy.orm.attributes": {"_modified_event": "detection of assignments that a job would lose"},
    "sqlalchemy.orm.session": {
        "_connections": "detection of changes that a task abandons",
        "_delete_impl": "detection of deletions that a job would lose",
        "_flushing": "detection of a rollback that drops changes",
    },
    "asyncpg.connection": {"_check_open": "detection of statements after a rollback"},
    "django.db.backends.base.base": {"_commit": "the job's COMMIT", "run_on_commit": "on_commit callbacks"},
    "django.db.backends.utils": {"execute_wrappers": "the checks of a job's statements"},
    "django.db.transaction": dict.fromkeys(("atomic_blocks", "needs_rollback"), "detection of a rolled-back job"),
    "django_lifecycle.mixins": dict.fromkeys(
        ("_initial_state", "_reset_initial_state"), "running a hook once when a job saves its model twice"
    ),
}


@check(
    "The private names of Celery, kombu, SQLAlchemy and Django that the harness relies on",
    Diagnosis(
        Severity.broken,
        means="The installed version of a library has changed, so the harness's code for it would be skipped silently.",
        do="Install a version of the library that this release of the harness supports, or upgrade the harness.",
    ),
)
def private_names(facts: Facts) -> Iterator[Observation]:
    for module, purposes in PRIVATE_NAMES.items():
        if (used := find_used_names(module)) is not None:
            for name in sorted(purposes.keys() - used):
                yield f"{module} no longer uses {name}, which the harness needs for {purposes[name]}."


def find_used_names(module: str) -> set[str] | None:
    """Return the names that a module's functions refer to, or None if it is not in use or cannot be read.

    The module is read again, because tracing agents replace its functions. Defining a name does not count as using it.
    """
    loader: Any = getattr(getattr(sys.modules.get(module), "__spec__", None), "loader", None)
    try:
        pending: list[CodeType] = [loader.get_code(module)]
    except Exception:
        return None
    names: set[str] = set()
    while pending and (code := pending.pop()):
        names.update(code.co_names if code.co_flags & CO_OPTIMIZED else ())
        pending += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return names or None

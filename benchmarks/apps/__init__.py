"""The measured Celery applications. Each function in `KINDS` registers the same job in a different way."""

from pkgutil import resolve_name

#: Imported on demand, so that a plain worker never imports the harness.
KINDS = {
    "unfenced": "plain:unfenced",
    "handwritten": "plain:handwritten",
    "batches": "plain:batches",
    "harness": "jobs:single",
    "sessions": "jobs:sessions",
    "recommended": "jobs:readme",
    "not_atomic": "jobs:not_atomic",
    "once": "jobs:once",
    "together": "jobs:together",
    "lists": "jobs:lists",
    "tracked": "jobs:tracked",
    "line": "jobs:line",
    "failing_task": "failing:plain",
    "failing_jobs": "failing:jobs",
    "async_job": "coroutines:job",
    "async_task": "coroutines:task",
    "waiting_task": "waiting:task",
    "waiting_job": "waiting:job",
    "waiting_not_atomic": "waiting:not_atomic",
    "waiting_async_job": "waiting:async_job",
    "waiting_async_not_atomic": "waiting:async_not_atomic",
    "django_line": "django_orm:line",
    "django_task": "django_orm:task",
    "django_job": "django_orm:job",
    "update_task": "updates:task",
    "update_job": "updates:job",
    "update_once": "updates:once",
    "async_update_task": "updates:async_task",
    "async_update_job": "updates:async_job",
    "django_update_task": "django_orm:update_task",
    "django_update_autocommit": "django_orm:update_autocommit",
    "django_update_job": "django_orm:update_job",
}


def install(kind: str, app: object) -> None:
    """Register the tasks of one kind on a Celery app."""
    resolve_name(f"{__name__}.{KINDS[kind]}")(app)

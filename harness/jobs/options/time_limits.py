"""Celery's `time_limit=` and `soft_time_limit=`, from which a job's timeouts derive."""

from pydantic import NonNegativeFloat

from harness.core.errors import ConfigError
from harness.jobs.options.option import Definition, Option, no_fields


def _check_soft_limit(soft: float | None, definition: Definition) -> None:
    """Reject a soft time limit above the hard one, because Celery would not send the job."""
    job = definition.job
    hard = job.time_limit
    conf = job.app.conf
    if not soft or not hard or soft <= hard:
        return
    if soft == conf.task_soft_time_limit and hard != conf.task_time_limit:
        # The global soft limit does not apply to a job whose own hard limit is shorter.
        job.soft_time_limit = None
        return
    raise ConfigError(
        f"Job {job.name}: the soft time limit ({soft:g} s) exceeds the hard time limit ({hard:g} s), so Celery would "
        "not send it. Lower soft_time_limit= or task_soft_time_limit, or raise time_limit= or task_time_limit."
    )


TIME_LIMIT = Option(
    name="time_limit",
    type=NonNegativeFloat | None,  # 0 disables it, as in Celery
    default=None,
    expected="a number of seconds, or None",
    doc="Celery's hard time limit, in seconds.",
    shares_transaction=True,
    fields=no_fields,
    from_plain_classes=True,
)
SOFT_TIME_LIMIT = Option(
    name="soft_time_limit",
    type=NonNegativeFloat | None,
    default=None,
    expected="a number of seconds, or None",
    doc="Celery's soft time limit, in seconds. It cannot exceed the hard one.",
    shares_transaction=True,
    check=_check_soft_limit,
    fields=no_fields,
    from_plain_classes=True,
)

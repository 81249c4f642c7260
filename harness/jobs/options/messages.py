"""The options of a single send, as opposed to those of a job."""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

from pydantic import BaseModel, ValidationError

from harness.brokers.messages import TENANT
from harness.core.errors import UsageError
from harness.core.job_ids import normalize_task_id, reject_enqueue_options
from harness.core.text import safe_repr
from harness.jobs.options.values import printable


def describe_invalid_option(model: type[BaseModel], given: Mapping[str, Any], error: ValidationError) -> str:
    """Describe the first invalid option, using the field's description as its constraint."""
    name = str(error.errors()[0]["loc"][0])
    return f"{name}={safe_repr(given[name])}: it must be {model.model_fields[name].description}."


def apply_job_options(task: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return `apply_async` options with `task_id` as text and `tenant` in its header. Celery ignores unknown ones.

    Raises:
        UsageError: The tenant is invalid, or an option belongs to `enqueue`.
    """
    normalize_task_id(options)
    reject_enqueue_options(task, options)
    if (tenant := options.get("tenant")) is None:
        return options
    try:
        tenant = printable(1000)(str(tenant) if isinstance(tenant, str | int | UUID) else "")
    except ValueError:
        raise UsageError(
            f"{task}: tenant must be a printable string of 1 to 1000 bytes, got {safe_repr(tenant)}."
        ) from None
    return options | {"tenant": tenant, "headers": {**(options.get("headers") or {}), TENANT: tenant}}

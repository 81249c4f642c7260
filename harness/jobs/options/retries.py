"""`policy=`, `permanent=` and `retry=`: which errors are retried, and when."""

from typing import Any

from celery.exceptions import Ignore, Reject
from pydantic import InstanceOf

from harness.core.failure import ErrorMatchers
from harness.core.policy import Policy
from harness.db.errors import RETRYABLE_SQLSTATES, sqlstate
from harness.jobs.options.option import Definition, Option
from harness.jobs.options.values import ERRORS, Errors, reject_async_predicates


def _is_dropped(error: BaseException) -> bool:
    """Match `Ignore` and `Reject(requeue=False)`, with which Celery would silently drop the task."""
    return isinstance(error, Ignore) or (isinstance(error, Reject) and not error.requeue)


def _is_transaction_conflict(error: BaseException) -> bool:
    """Match deadlocks and serialization failures, which are retried regardless of `retry=`."""
    return sqlstate(error) in RETRYABLE_SQLSTATES


def _build_permanent(errors: ErrorMatchers, definition: Definition) -> dict[str, Any]:
    return {"permanent": (*errors, *getattr(definition.job, "dont_autoretry_for", ()), _is_dropped)}


def _build_retry(errors: ErrorMatchers | None, definition: Definition) -> dict[str, Any]:
    if errors is None or not definition.values["atomic"]:  # a retry would repeat the handler's earlier commits
        return {"retry": errors}
    return {"retry": (*errors, _is_transaction_conflict)}


POLICY = Option(
    name="policy",
    type=InstanceOf[Policy] | None,
    default=None,
    expected="a harness.Policy or None. To set a policy per queue, use harness_policies",
    doc="the retry `Policy`. Defaults to 5 attempts, with a backoff from 30 seconds up to 1 hour.",
    shares_transaction=True,
    fields=lambda policy, _: {"policy": policy or Policy()},
)
PERMANENT = Option(
    name="permanent",
    type=Errors,
    default=(),
    expected=ERRORS,
    doc="exception types or predicates that are never retried.",
    shares_transaction=True,
    check=lambda errors, definition: reject_async_predicates(errors, definition.name, "permanent"),
    fields=_build_permanent,
)
RETRY = Option(
    name="retry",
    type=Errors | None,
    default=None,
    expected=f"{ERRORS}; () for none, None for all",
    doc="exception types or predicates. If set, only these are retried; `()` retries none.",
    shares_transaction=True,
    check=lambda errors, definition: reject_async_predicates(errors, definition.name, "retry"),
    fields=_build_retry,
    attribute="_retry_only",
)

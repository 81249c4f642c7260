"""`policy=`, `permanent=`, `retry=` and Celery's `max_retries=`: which errors are retried, and when."""

import math
from collections.abc import Mapping
from typing import Any

from celery.exceptions import Ignore, Reject
from pydantic import InstanceOf
from tenacity import stop_after_attempt

from harness.core.failure import ErrorMatchers, Failure, Kind, has_requested_retry, matches
from harness.core.policy import Policy, backoff
from harness.core.text import safe_repr
from harness.db.errors import RETRYABLE_SQLSTATES, sqlstate
from harness.jobs.options.option import Definition, Option, is_own_attribute, warn_once
from harness.jobs.options.values import ERRORS, Errors, reject_async_predicates

#: Celery's options for the delay of a retry. `retry()` reads only the first, and `autoretry_for` all of them.
DELAY_OPTIONS = ("default_retry_delay", "retry_backoff", "retry_backoff_max", "retry_jitter", "retry_kwargs")


def _is_dropped(error: BaseException) -> bool:
    """Match `Ignore` and `Reject(requeue=False)`, with which Celery would silently drop the task."""
    return isinstance(error, Ignore) or (isinstance(error, Reject) and not error.requeue)


def _is_transaction_conflict(error: BaseException) -> bool:
    """Match deadlocks and serialization failures, which are retried regardless of `retry=`."""
    return sqlstate(error) in RETRYABLE_SQLSTATES


def _is_handlers_error(failure: Failure) -> bool:
    """Return whether a failure is an ordinary exception, as opposed to a crash, a deadlock or a request to retry."""
    if failure.kind is not Kind.transient or failure.error is None or has_requested_retry(failure.error):
        return False
    return not _is_retried_anyway(failure.error)


def _is_retried_anyway(error: BaseException) -> bool:
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return matches(error, (Reject, _is_transaction_conflict)) or any(map(_is_retried_anyway, members))


def _find_max_retries(job: Any) -> int | None:
    """Return the `max_retries` of the job's decorator, unless it may be meant for `retry()` or `autoretry_for`."""
    given = job.harness_max_retries
    if type(given) is not int or given < 0 or given != job.max_retries:  # `task_annotations` may replace it
        return None
    may_call_retry = _is_bound(type(job)) or bool(getattr(job, "autoretry_for", None))
    return None if given and may_call_retry else given


def _is_bound(job: Any) -> bool:
    return not isinstance(vars(job).get("__wrapped__"), staticmethod) and not job.harness_hides_task


def describe_ignored_delays(job: Any) -> str:
    """Return a warning if a job class has delay options that apply to none of its errors, or an empty string."""
    ignored = {
        name: value
        for name, value in job.harness_delays.items()
        if value not in (None, False, {}) or (name == "default_retry_delay" and value == 0)
    }
    if _is_bound(job):
        ignored = {
            name: value
            for name, value in ignored.items()
            if name != "default_retry_delay" and not is_own_attribute(job, name)
        }
    if not ignored or getattr(job, "autoretry_for", None):
        return ""
    options = ", ".join(f"{name}={safe_repr(value)}" for name, value in ignored.items())
    if RETRY.read(job) == ():  # no error is retried, so a policy's wait would not apply either
        if not (_is_bound(job) and job.harness_max_retries):
            return ""
        return f"{job.name}: self.retry() ignores {options}, as on Celery. Pass countdown= to it instead."
    problem = f"{job.name}: without autoretry_for, the retries of an error ignore {options}."
    if POLICY.read(job) is not None:
        return f"{problem} Set the delays with wait= in the job's policy= instead."
    retries = job.harness_max_retries
    if isinstance(more := ignored.get("retry_kwargs"), Mapping) and more.get("max_retries") is not None:
        retries = more["max_retries"]  # as in Celery, this overrides the task's own
    stop = f"stop=tenacity.stop_after_attempt({retries + 1}), " if type(retries) is int and retries >= 0 else ""
    return (
        f"{problem} Write this instead, with a longer remember= if the retries come close to harness_processed_ttl: "
        f'policy=Policy({stop}wait={_suggest_wait(ignored)}, reason="…")'
    )


def _suggest_wait(options: Mapping[str, Any]) -> str:
    """Return the source of the wait that comes closest to Celery's delay options."""
    if isinstance(more := options.get("retry_kwargs"), Mapping):
        options = {**options, "countdown": more.get("countdown")}
    seconds = {name: value for name, value in options.items() if isinstance(value, int | float)}
    fixed = seconds.get("countdown", seconds.get("default_retry_delay"))
    if fixed is not None and "retry_backoff" not in seconds:
        return f"tenacity.wait_fixed({fixed})"
    default = backoff()
    base = seconds.get("retry_backoff", default.base)
    return f"backoff(base={base:g}, cap={seconds.get('retry_backoff_max', max(default.cap, 2 * base)):g})"


def _check_delays(policy: Policy | None, definition: Definition) -> None:
    if warning := describe_ignored_delays(definition.job):
        warn_once(warning)


def _build_policy(policy: Policy | None, definition: Definition) -> dict[str, Any]:
    if policy is not None or (retries := _find_max_retries(definition.job)) is None:
        return {"policy": policy or Policy()}
    limited = Policy(stop=stop_after_attempt(retries + 1), reason=f"max_retries={retries}")
    if _outlasts_fence(limited, definition):
        warn_once(
            f"{definition.name}: max_retries={retries} is ignored, because the retries could outlast the job's fence. "
            "The job gets the default five attempts. Lower max_retries, or keep the fence longer with remember=."
        )
        return {}
    return {"error_policy": lambda failure: limited if _is_handlers_error(failure) else None}


def _outlasts_fence(policy: Policy, definition: Definition) -> bool:
    harness = definition.job.harness
    kept = harness.fence_retention(definition.name, definition.values["remember"]) or harness.settings.processed_ttl
    window = policy.longest_window()
    return kept != math.inf and (window is None or kept <= window + harness.settings.window_margin)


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
    doc="the retry `Policy`. Defaults to 5 attempts, with a backoff from 30 seconds to 8 minutes.",
    shares_transaction=True,
    check=_check_delays,
    fields=_build_policy,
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

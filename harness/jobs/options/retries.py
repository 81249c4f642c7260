"""Which errors are retried and when, and which dead letters are replayed automatically."""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Annotated, Any, Final

from celery import Task
from celery.exceptions import Ignore, Reject
from pydantic import Field, InstanceOf, NonNegativeInt
from tenacity import stop_after_attempt, stop_never

from harness.arguments.hints import read_signature
from harness.canvas.builtins import BUILTIN_JOBS
from harness.core.callables import reject_async
from harness.core.errors import ConfigError, UsageError
from harness.core.text import safe_repr
from harness.db.errors import RETRYABLE_SQLSTATES, sqlstate
from harness.failures.failure import AlsoInContext, ErrorMatchers, Failure, Kind, has_requested_retry, matches
from harness.failures.policy import Policy, backoff
from harness.jobs.options.option import Definition, Option, is_own_attribute, warn_once
from harness.jobs.options.values import ERRORS, Errors, Function, reject_async_predicates

#: Celery's default `max_retries`, as a distinct object. A task that leaves it unset follows the job's policy.
BY_POLICY: Final = float(Task.max_retries)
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


def _find_max_retries(job: Any) -> float | None:
    """Return how often a job's own errors are retried, if `max_retries` decides that. Raises UsageError.

    The value may come from the decorator, a base class or `task_annotations`. It is infinite for Celery's None.
    """
    if job.max_retries is BY_POLICY or job.name in BUILTIN_JOBS:
        return None
    given, retries = job.harness_max_retries, job.max_retries
    may_call_retry = _is_bound(job if isinstance(job, type) else type(job)) or getattr(job, "autoretry_for", None)
    if may_call_retry and 0 not in (given, retries):
        return None
    if given is not BY_POLICY and given != retries:
        raise UsageError(
            f"{job.name}: task_annotations replaces its max_retries={given!r} with {retries!r}. Remove one of them."
        )
    if retries in (None, math.inf):
        return math.inf
    if type(retries) not in (int, float) or retries < 0 or retries % 1:
        raise UsageError(f"{job.name}: max_retries={retries!r} must be a whole number from 0, or None for no limit.")
    return None if may_call_retry and POLICY.read(job) is not None else int(retries)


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
        if not (_is_bound(job) and job.harness_max_retries and job.harness_max_retries is not BY_POLICY):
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
    seconds = {name: value for name, value in options.items() if isinstance(value, int | float) and value >= 0}
    fixed = seconds.get("countdown", seconds.get("default_retry_delay"))
    if fixed is not None and "retry_backoff" not in seconds:
        return f"tenacity.wait_fixed({fixed})"
    base = seconds.get("retry_backoff", backoff().base)
    cap = seconds.get("retry_backoff_max", backoff(base).cap)
    return f"backoff(base={min(base, cap):g}, cap={cap:g})"


def _check_policy(policy: Policy | None, definition: Definition) -> None:
    job = definition.job
    retries = _find_max_retries(job)
    is_own = "max_retries" in vars(job)  # a job's policy overrides its base class
    if retries is not None and is_own and policy and policy.has_own_stop and (policy.tries or math.inf) != retries + 1:
        where = "task_annotations" if job.harness_max_retries is BY_POLICY else "its decorator"
        raise UsageError(
            f"{job.name}: max_retries={job.max_retries!r} in {where} contradicts the stop= of its policy. Remove one "
            "of them."
        )
    if warning := describe_ignored_delays(job):
        warn_once(warning)


def _build_policy(policy: Policy | None, definition: Definition) -> dict[str, Any]:
    policy = policy or Policy()
    retries = _find_max_retries(definition.job)
    if retries is None or policy.has_own_stop or definition.values["retry"] == ():
        return {"policy": policy}
    stop = stop_never if retries == math.inf else stop_after_attempt(int(retries) + 1)
    limited = replace(policy, stop=stop, reason=f"max_retries={definition.job.max_retries}")
    if _outlasts_fence(limited, definition):
        raise ConfigError(
            f"{definition.name}: with {limited.reason}, the retries could last longer than the job's ID is remembered. "
            "Lower max_retries, or keep the ID longer with remember=."
        )
    return {"policy": policy, "error_policy": lambda failure: limited if _is_handlers_error(failure) else None}


def _outlasts_fence(policy: Policy, definition: Definition) -> bool:
    harness = definition.job.harness
    kept = harness.fence_retention(definition.name, definition.values["remember"]) or harness.settings.processed_ttl
    window = policy.longest_window()
    return kept != math.inf and (window is None or kept <= window + harness.settings.window_margin)


def _build_permanent(errors: ErrorMatchers, definition: Definition) -> dict[str, Any]:
    return {"permanent": (*errors, *getattr(definition.job, "dont_autoretry_for", ()), AlsoInContext(_is_dropped))}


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
    check=_check_policy,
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


def _check_gate(gate: Callable[..., object] | None, definition: Definition) -> None:
    """Reject an async gate, and one that cannot be called with two positional arguments."""
    if gate is None:
        return
    reject_async(gate, f"{definition.name}: can_replay=", "session, arguments")
    try:
        signature = read_signature(gate, follow_wrapped=False)  # a decorator may supply or drop arguments
    except TypeError, ValueError:  # it has none
        return
    try:
        signature.bind("session", "arguments")
    except TypeError as error:
        raise UsageError(
            f"{definition.name}: can_replay= cannot be called with (session, arguments): {error}. Give it these two "
            "parameters."
        ) from None


CAN_REPLAY = Option(
    name="can_replay",
    type=Function | None,
    default=None,
    expected="a function of (session, arguments), or None",
    doc="a function `(session, arguments) -> bool` that allows automatic replay of a dead letter.",
    shares_transaction=True,
    check=_check_gate,
)
MAX_REPLAYS = Option(
    name="max_replays",
    type=NonNegativeInt,
    default=3,
    expected="a whole number, 0 or more",
    doc="how often `can_replay` may replay one dead letter. Defaults to 3.",
    shares_transaction=True,
)
MAX_AGE = Option(
    name="max_age",
    type=Annotated[float, Field(gt=0, allow_inf_nan=False)],
    default=7 * 86_400.0,
    expected="a positive number of seconds",
    doc="seconds for which `can_replay` may replay a dead letter. Defaults to 7 days.",
    shares_transaction=True,
)

"""Decide whether a failed job is retried or dead-lettered, without a clock or a database."""

import logging
import math
import random
from dataclasses import dataclass
from typing import Any, cast

from tenacity import Future, RetryCallState
from tenacity.stop import StopBaseT, stop_after_attempt, stop_all, stop_any
from tenacity.wait import (
    WaitBaseT,
    wait_base,
    wait_combine,
    wait_exponential,
    wait_random,
    wait_random_exponential,
)

from harness.core.callables import NotAwaited, reject_async, require_value
from harness.core.errors import ConfigError, JobError
from harness.core.text import type_name
from harness.failures.failure import Failure, Kind, Reason, find_real_error

log = logging.getLogger("harness")

MAX_DELAY = 366 * 86400.0
"""Maximum delay in seconds, so that the database can always add a delay to a timestamp."""
_MAX_ATTEMPTS = 1000
_SAMPLES = 16


class backoff(wait_base):
    """Exponential backoff with jitter: each delay is drawn uniformly from the upper half of a doubling window.

    Args:
        base: Minimum delay, in seconds.
        cap: Maximum delay, in seconds. Defaults to an hour or twice `base`, whichever is more.

    Raises:
        ConfigError: An argument is not a positive number, or `cap` is below `base`.

    Examples:
        >>> wait = backoff(base=30, cap=3600)
        >>> [wait.window(n) for n in (1, 2, 3, 4)]
        [(30.0, 60.0), (60.0, 120.0), (120.0, 240.0), (240.0, 480.0)]
        >>> wait.window(100)
        (1800.0, 3600.0)
    """

    def __init__(self, base: float = 30.0, cap: float | None = None) -> None:
        if cap is None:
            cap = max(3600.0, 2 * base)
        for name, value in (("base", base), ("cap", cap)):
            if not (math.isfinite(value) and value > 0):
                raise ConfigError(f"backoff: {name}={value!r} must be a positive number of seconds.")
        if cap < base:
            raise ConfigError(f"backoff: cap={cap:g} is below base={base:g}. Raise cap, or leave it out.")
        self.base = float(base)
        self.cap = float(cap)

    def window(self, n: int) -> tuple[float, float]:
        """Return the range from which a delay is drawn.

        Args:
            n: The number of the failed attempt, counted from 1.

        Returns:
            The minimum and maximum delay, in seconds.
        """
        upper = min(self.cap, 2 * self.base * 2.0 ** min(max(n, 1) - 1, 500))
        return max(self.base, upper / 2), upper

    def __call__(self, retry_state: RetryCallState) -> float:
        return random.uniform(*self.window(retry_state.attempt_number))

    def __repr__(self) -> str:
        return f"backoff(base={self.base:g}, cap={self.cap:g})"


_STOP = stop_after_attempt(5)
_WAIT = backoff(base=30, cap=3600)
_NOT_READY_WAIT = backoff(base=5, cap=300)
_UNKNOWN_TASK_WAIT = backoff(base=5, cap=60)  # usually a rollout in progress


@dataclass(frozen=True)
class Policy:
    """The number of attempts a job gets and the delay between them.

    Args:
        stop: A tenacity stop such as `stop_after_attempt(8)`, or a function of a `RetryCallState`.
        wait: A tenacity wait such as `wait_fixed(10)`, or a function of a `RetryCallState`.
        not_ready_wait: The wait after `NotReady`, which does not use an attempt.
        not_ready_deadline: Seconds after the first `NotReady` until the job is dead-lettered.
        reason: Why `stop` or `wait` differs from the default. Required if either does.

    Raises:
        ConfigError: A value is invalid, or `reason` is missing.
    """

    stop: StopBaseT = _STOP
    wait: WaitBaseT = _WAIT
    not_ready_wait: WaitBaseT = _NOT_READY_WAIT
    not_ready_deadline: float = 86400.0
    reason: str = ""

    def __post_init__(self) -> None:
        for name in ("stop", "wait", "not_ready_wait"):
            value = getattr(self, name)
            if not callable(value):
                raise ConfigError(f"Policy: {name}={value!r} must be a tenacity strategy or a function.")
            for part in _list_parts(value):
                reject_async(part, f"Policy: {name}=", "retry_state", ConfigError)
        if math.isnan(self.not_ready_deadline) or self.not_ready_deadline < 0:
            raise ConfigError(f"Policy: not_ready_deadline={self.not_ready_deadline!r} must not be negative.")
        if not (self.reason.strip() or (_same(self.stop, _STOP) and _same(self.wait, _WAIT))):
            raise ConfigError(
                "Policy: stop or wait is overridden without a reason. Explain why "
                'this job differs: Policy(stop=…, reason="the provider is offline at night").'
            )

    @property
    def has_own_stop(self) -> bool:
        """Whether `stop` was given."""
        return self.stop is not _STOP

    @property
    def tries(self) -> int | None:
        """The total number of attempts, assuming maximum delays. None if unlimited."""
        return self._worst_case()[0]

    def longest_window(self) -> float | None:
        """Return the maximum sum of all delays in seconds, or None if unbounded."""
        return self._worst_case()[1]

    def _worst_case(self) -> tuple[int, float] | tuple[None, None]:
        elapsed = 0.0
        for attempt in range(1, _MAX_ATTEMPTS + 1):
            state = _state(attempt, elapsed)
            state.upcoming_sleep = _upper_or_default(self.wait, state, _WAIT)
            if _should_stop(self.stop, state):
                return attempt, elapsed
            elapsed += state.upcoming_sleep
        return None, None


@dataclass(frozen=True, slots=True)
class Retry:
    """Run again after `delay` seconds. `spends_attempt` is whether the failure counts towards the limit."""

    delay: float
    spends_attempt: bool


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Stop retrying and dead-letter the job with `reason`."""

    reason: Reason


_EXHAUSTED = {
    Kind.transient: Reason.exhausted,
    Kind.retry_later: Reason.exhausted,
    Kind.crashed: Reason.crashed,
    Kind.timed_out: Reason.timed_out,
    Kind.unknown_task: Reason.unknown_task,
}
_NOT_RETRYABLE = {
    Kind.permanent: Reason.permanent,
    Kind.invalid: Reason.invalid_payload,
    Kind.undecodable: Reason.undecodable,
    Kind.expired: Reason.expired,
    Kind.revoked: Reason.revoked,
    Kind.too_old: Reason.too_old,
    Kind.conflict: Reason.conflict,
    Kind.broker: Reason.broker,
    Kind.outcome_unknown: Reason.outcome_unknown,
}


def decide(failure: Failure, attempt: int, policy: Policy, waited: float = 0.0, early: float = 0.0) -> Retry | GiveUp:
    """Decide what follows the `failure` of attempt number `attempt`, counted from 1.

    `waited` is the number of seconds since the job first failed, or since its first `NotReady`, by the database's
    clock. An attempt limit requested by the handler overrides the policy. If the policy's stop or wait raises, the
    default is used, so that the outcome is still recorded.

    `early` is the number of seconds left of a backoff that this run has interrupted. Such a run uses no attempt, and
    the backoff goes on.
    """
    if failure.kind in _NOT_RETRYABLE:
        return GiveUp(_NOT_RETRYABLE[failure.kind])
    if failure.kind is Kind.not_ready:
        return _decide_not_ready(failure, policy, max(0.0, waited))
    state = _state(attempt, waited, failure)
    if early > 0:
        return Retry(max(early, _delay(lambda _: 0.0, state, failure, _WAIT)), spends_attempt=False)
    wait = _UNKNOWN_TASK_WAIT if failure.kind is Kind.unknown_task else policy.wait
    state.upcoming_sleep = _delay(wait, state, failure, _WAIT)
    stop = _stop_or_default(policy.stop, state) if failure.attempts is None else attempt >= failure.attempts
    return GiveUp(_EXHAUSTED[failure.kind]) if stop else Retry(state.upcoming_sleep, spends_attempt=True)


def _list_parts(strategy: object) -> list[object]:
    """Return the strategies that tenacity has combined into `strategy`, at any depth, or else that one alone."""
    parts = [part for name in ("stops", "wait_funcs", "strategies") for part in getattr(strategy, name, ())]
    return [inner for part in parts for inner in _list_parts(part)] or [strategy]


def _stop_or_default(stop: StopBaseT, state: RetryCallState) -> bool:
    try:
        return _should_stop(stop, state)
    except Exception as error:
        _warn_of_default("stop", state, error)
        return _STOP(state)


def _warn_of_default(name: str, state: RetryCallState, error: Exception) -> None:
    """Report a strategy that fails on a handler's exception. It may well fail on a substitute."""
    if state.outcome and type(state.outcome.exception()) is not JobError and not isinstance(error, NotAwaited):
        log.warning("Policy: %s= raised %s, so the default applies to this attempt.", name, type_name(error))


def _should_stop(stop: StopBaseT, state: RetryCallState) -> bool:
    """Call a stop. tenacity's own combinations would take an awaitable for true."""
    if type(stop) is stop_any or type(stop) is stop_all:
        return (any if type(stop) is stop_any else all)(_should_stop(part, state) for part in stop.stops)
    try:
        return bool(require_value(stop(state), "Policy: stop="))
    except NotAwaited:
        return _STOP(state)


def _draw(wait: WaitBaseT, state: RetryCallState) -> float:
    """Call a wait. Raises NotAwaited."""
    if type(wait) is wait_combine:
        return sum(_draw(part, state) for part in wait.wait_funcs)
    return float(require_value(wait(state), "Policy: wait="))


def _decide_not_ready(failure: Failure, policy: Policy, waited: float) -> Retry | GiveUp:
    left = policy.not_ready_deadline - waited
    if left <= 0:
        return GiveUp(Reason.not_ready)
    # The number of waits is not stored, so estimate it from the elapsed time.
    number = 1
    passed = 0.0
    while number < _MAX_ATTEMPTS:
        passed += _upper_or_default(policy.not_ready_wait, _state(number, passed), _NOT_READY_WAIT)
        if passed > waited:
            break
        number += 1
    delay = _delay(policy.not_ready_wait, _state(number, waited, failure), failure, _NOT_READY_WAIT)
    return Retry(max(1.0, min(delay, left)), spends_attempt=False)


def _delay(wait: WaitBaseT, state: RetryCallState, failure: Failure, default: wait_base) -> float:
    """Return the handler's requested delay or else the policy's, clamped to a storable range."""
    delay = failure.delay
    if delay is None:
        try:
            delay = _draw(wait, state)
        except Exception as error:
            _warn_of_default("wait", state, error)
            delay = default(state)
    return default(state) if math.isnan(delay) else min(max(0.0, delay), MAX_DELAY)


def _find_member(error: BaseException, error_type: str) -> BaseException:
    """Return the member of an exception group that was recorded, at any depth."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) and type_name(error) != error_type else ()
    found = (_find_member(member, error_type) for member in members)
    return next((each for each in found if type_name(each) == error_type), find_real_error(error))


def _state(attempt: int, waited: float, failure: Failure | None = None) -> RetryCallState:
    """Build the state that tenacity passes to stops and waits."""
    state = RetryCallState(retry_object=cast(Any, None), fn=None, args=(), kwargs={})
    state.attempt_number = max(1, attempt)
    state.start_time = 0.0
    state.outcome_timestamp = waited
    error: BaseException
    if failure and failure.error is not None:
        error = _find_member(failure.error, failure.error_type)
    else:  # a crash or an estimate has no exception, but a strategy may ask for one
        error = JobError(f"{failure.error_type}: {failure.message}" if failure else "")
    state.outcome = Future.construct(state.attempt_number, error, has_exception=True)
    return state


def upper_wait(wait: WaitBaseT, state: RetryCallState) -> float:
    """Return the maximum delay in seconds that `wait` can produce for `state`.

    This is exact for waits with a `window(n)` method and for tenacity's own. Other random waits are sampled; the margin
    in fence retention covers the error.
    """
    window = getattr(wait, "window", None)
    if callable(window):
        return float(window(state.attempt_number)[1])
    if isinstance(wait, wait_combine):
        return sum(upper_wait(part, state) for part in wait.wait_funcs)
    if isinstance(wait, wait_random):
        return float(wait.wait_random_max)
    if isinstance(wait, wait_random_exponential):
        return float(wait_exponential.__call__(wait, state))
    return max(_draw(wait, state) for _ in range(_SAMPLES))


def _upper_or_default(wait: WaitBaseT, state: RetryCallState, default: wait_base) -> float:
    try:
        return upper_wait(wait, state)
    except Exception:
        return upper_wait(default, state)


def _same(one: object, other: object) -> bool:
    alike = type(one) is type(other) and getattr(one, "__dict__", 1) == getattr(other, "__dict__", 2)
    return one is other or alike

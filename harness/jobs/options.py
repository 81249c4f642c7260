"""Check a job's function and options at definition time, and build its `JobSpec`."""

import difflib
import functools
import inspect
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Annotated, Any, get_args
from uuid import UUID

from celery import Task
from celery.exceptions import Ignore, Reject
from celery.local import Proxy
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    InstanceOf,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveInt,
    ValidationError,
)

from harness.brokers.messages import TENANT
from harness.core.errors import ConfigError, UsageError
from harness.core.failure import ErrorMatchers
from harness.core.hints import read_signature
from harness.core.policy import Policy
from harness.core.text import bounded, safe_repr
from harness.db.errors import RETRYABLE_SQLSTATES, sqlstate
from harness.delivery.types import External, JobSpec, OnDead
from harness.jobs.transactions import build_spec_fields


def printable(max_bytes: int) -> Callable[[str], str]:
    """Return a validator for printable strings of 1 to `max_bytes` bytes."""

    def check(text: str) -> str:
        if not (text and text.isprintable() and text == bounded(text, max_bytes)):
            raise ValueError
        return text

    return check


def describe_invalid_option(model: type[BaseModel], given: Mapping[str, Any], error: ValidationError) -> str:
    """Describe the first invalid option, using the field's description as its constraint."""
    name = str(error.errors()[0]["loc"][0])
    return f"{name}={safe_repr(given[name])}: it must be {model.model_fields[name].description}."


def _as_errors(value: Any) -> ErrorMatchers:
    several = tuple(value) if isinstance(value, (tuple, list, set, frozenset)) else (value,)
    if not all(issubclass(one, BaseException) if isinstance(one, type) else callable(one) for one in several):
        raise ValueError
    return several


def _as_function(value: Any) -> Any:
    if value is not None and (isinstance(value, type) or not callable(value)):
        raise ValueError
    return value


def _as_seconds(value: Any) -> Any:
    if value == "forever":
        return math.inf
    return value.total_seconds() if isinstance(value, timedelta) else value


def _check_retention(seconds: float | None) -> float | None:
    if not (seconds in (None, math.inf) or _DAY <= seconds <= _CENTURY):
        raise ValueError
    return seconds


_DAY, _CENTURY = 86_400.0, 100 * 366 * 86_400.0
_REMEMBER = 'a number of seconds or a timedelta, from a day to a hundred years; or "forever"'
_NAME = "a printable string of 1 to 255 bytes, or None for the task's name"
_POLICY = "a harness.Policy or None. To set a policy per queue, use harness_policies"
_ERRORS = "exception types or predicates, singly or in a tuple"
_LIMIT = "a number of seconds, or None"

#: Maximum number of jobs in a shared transaction, and the default for a `Batch` handler.
MAX_TOGETHER, TOGETHER = 255, 100
#: Options stored under another attribute, because a method has their name.
_ATTRIBUTES = {"retry": "_retry_only"}
_ENQUEUE_ONLY = {
    "job_id": "Use task_id= here.",
    "delay": "Use countdown= here.",
    "ordering_key": "Jobs sent directly to the broker are not ordered.",
}

Errors = Annotated[Any, AfterValidator(_as_errors)]


class JobOptions(BaseModel):
    """The job-specific options and time limits. Error messages quote the field descriptions."""

    model_config = ConfigDict(strict=True)

    consumer: Annotated[str, AfterValidator(printable(255))] | None = Field(description=_NAME)
    policy: InstanceOf[Policy] | None = Field(description=_POLICY)
    permanent: Errors = Field(description=_ERRORS)
    retry: Errors | None = Field(description=f"{_ERRORS}; () for none, None for all")
    unknown: Errors = Field(description=_ERRORS)
    can_replay: Annotated[Any, AfterValidator(_as_function)] = Field(
        description="a function of (session, arguments), or None"
    )
    max_replays: NonNegativeInt = Field(description="a whole number, 0 or more")
    max_age: float = Field(gt=0, allow_inf_nan=False, description="a positive number of seconds")
    remember: Annotated[float | None, BeforeValidator(_as_seconds), AfterValidator(_check_retention)] = Field(
        description=_REMEMBER
    )
    time_limit: NonNegativeFloat | None = Field(description=_LIMIT)  # 0 disables it, as in Celery
    soft_time_limit: NonNegativeFloat | None = Field(description=_LIMIT)
    on_dead: OnDead = Field(description=f"one of {', '.join(get_args(OnDead))}")
    max_in_flight: PositiveInt | None = Field(description="a whole number above 0, or None")
    together: int | None = Field(ge=2, le=MAX_TOGETHER, description=f"a whole number from 2 to {MAX_TOGETHER}, or None")

    @classmethod
    def of(cls, job: Task | type[Task]) -> "JobOptions":
        """Read the options of a job or its class. Raises `UsageError` for an invalid value."""
        # `getattr` would bind a function to the task, as if it were a method.
        attributes: dict[str, Any] = {}
        for one in reversed(job.__mro__ if isinstance(job, type) else (job, *type(job).__mro__)):
            is_plain = isinstance(one, type) and issubclass(one, Task) and not hasattr(one, "_retry_only")
            # On a class written for plain tasks, an attribute such as `policy` means something else.
            attributes |= {name: value for name, value in vars(one).items() if not is_plain or name in vars(Task)}
        given = {name: attributes[_ATTRIBUTES.get(name, name)] for name in cls.model_fields}
        given = {name: value.__func__ if isinstance(value, staticmethod) else value for name, value in given.items()}
        try:
            return cls(**given)
        except ValidationError as error:
            raise UsageError(f"{job.name}: {describe_invalid_option(cls, given, error)}") from None


def build_spec(task: Task) -> JobSpec:
    """Build a job's spec from its options and the app's settings."""
    settings, options = task.harness.settings, JobOptions.of(task)
    external = None
    if task.effects == "external":
        external = External(float(task.time_limit), float(task.claim_margin), options.unknown)
    return JobSpec(
        service=settings.service,
        task=task.name,
        consumer=f"{settings.service}/{options.consumer or task.name}",
        signature=task.signature_of_handler,
        policy=options.policy or Policy(),
        queue_policies=settings.policies,
        permanent=(*options.permanent, *getattr(task, "dont_autoretry_for", ()), _is_dropped),
        retry=None if options.retry is None else (*options.retry, _is_transaction_conflict),
        retry_bugs=settings.retry_bugs,
        can_replay=options.can_replay,
        max_replays=options.max_replays,
        max_age=options.max_age,
        on_dead=options.on_dead,
        max_in_flight=options.max_in_flight,
        remember=task.harness.fence_retention(task.name, options.remember),
        external=external,
        together=options.together or (TOGETHER if task.signature_of_handler.batch_parameter else 0),
        on_begin=settings.on_begin,
        **build_spec_fields(task),
    )


@functools.cache
def _warn_once(message: str) -> None:
    logging.getLogger("harness").warning("%s", message)


def apply_job_options(task: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return `apply_async` options with `tenant` copied to its header. Celery ignores options it does not know.

    Raises:
        UsageError: The tenant is invalid.
    """
    for name, advice in _ENQUEUE_ONLY.items():
        if options.get(name) is not None:
            _warn_once(f"{task}: {name}= is ignored, because only harness.enqueue() supports it. {advice}")
    if (tenant := options.get("tenant")) is None:
        return options
    try:
        tenant = printable(1000)(str(tenant) if isinstance(tenant, str | int | UUID) else "")
    except ValueError:
        raise UsageError(
            f"{task}: tenant must be a printable string of 1 to 1000 bytes, got {safe_repr(tenant)}."
        ) from None
    return options | {"tenant": tenant, "headers": {**(options.get("headers") or {}), TENANT: tenant}}


def _is_dropped(error: BaseException) -> bool:
    """Match `Ignore` and `Reject(requeue=False)`, with which Celery would silently drop the task."""
    return isinstance(error, Ignore) or (isinstance(error, Reject) and not error.requeue)


def _is_transaction_conflict(error: BaseException) -> bool:
    """Match deadlocks and serialization failures, which are retried regardless of `retry=`."""
    return sqlstate(error) in RETRYABLE_SQLSTATES


def check_job(job: type[Task]) -> None:
    """Raise `UsageError` or `ConfigError` for invalid options."""
    JobOptions.of(job)
    _check_soft_limit(job)
    _check_effects(job)


def _check_soft_limit(job: type[Task]) -> None:
    """Reject a soft time limit above the hard one, because Celery would not send the job."""
    soft, hard, conf = job.soft_time_limit, job.time_limit, job.app.conf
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


def _check_effects(job: type[Task]) -> None:
    if job.effects not in ("database", "external", "none"):
        raise ConfigError(f'Job {job.name}: effects must be "database", "external" or "none", got {job.effects!r}.')
    if job.effects != "external":
        if job.unknown:
            raise ConfigError(f'Job {job.name}: unknown= is for jobs with effects="external" only.')
        return
    if job.together is not None:
        raise ConfigError(
            f"Job {job.name} has external effects and cannot share a transaction. Remove together={job.together!r}."
        )
    if not _is_positive(job.time_limit):
        raise ConfigError(
            f"Job {job.name} has external effects, but time_limit={job.time_limit!r}: a hard time limit is required "
            "to detect a lost worker. Set one in seconds, such as time_limit=30, or set "
            "task_time_limit. The worker's --time-limit does not count."
        )
    if not _is_positive(job.claim_margin):
        raise ConfigError(f"Job {job.name}: claim_margin={job.claim_margin!r} must be a positive number of seconds.")


def _is_positive(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and 0 < value < float("inf")


# Misspelt options. Celery accepts any option name, so a typo would go unnoticed.


#: Minimum similarity to an option for a name to count as a typo.
CUTOFF = 0.85
#: Decorator options that are not attributes of `Task`.
_DECORATOR_OPTIONS = frozenset(
    {"base", "bind", "name", "shared", "lazy", "validate"}
    | {"pydantic", "pydantic_strict", "pydantic_context", "pydantic_dump_kwargs"}
    | {"autoretry_for", "dont_autoretry_for", "retry_kwargs"}
    | {"retry_backoff", "retry_backoff_max", "retry_jitter"}
    | {"queue", "exchange", "exchange_type", "routing_key", "delivery_mode", "compression", "immediate", "mandatory"}
)
#: Per-message options, mapped to their names in `enqueue`.
_MESSAGE_OPTIONS = {
    "ordering_key": "ordering_key",
    "job_id": "job_id",
    "eta": "eta",
    "task_id": "job_id",
    "countdown": "delay",
}
#: Options of a job whose value is a function.
_FUNCTIONS = ["can_replay", "permanent", "unknown"]
#: Names that resemble an option but are not typos. The last two are set when the task is bound.
_NOT_TYPOS = frozenset(("shard", "validated", "validates", "invalidate", "is_job", "store_eager_result"))


def check_names(job: type[Task], root: type[Task]) -> None:
    """Raise `UsageError` for a likely misspelt option on `job` or its bases up to `root`, which is `JobTask`."""
    options = _list_options(root)  # type: ignore[arg-type]
    for name, value in _own_attributes(job, root):
        if name in _MESSAGE_OPTIONS:
            raise UsageError(
                f"{job.name}: {name}= is a per-message option. Pass it when enqueueing: "
                f"harness.enqueue(session, job.s(…), {_MESSAGE_OPTIONS[name]}=…)."
            )
        if name in options:
            _reject_hidden_method(job, name, value, root)
        elif not _is_intentional(name, value, root) and (
            close := difflib.get_close_matches(name, _alternatives(job, value, options), n=1, cutoff=CUTOFF)
        ):
            raise UsageError(
                f"{job.name}: unknown option {name}=; did you mean {close[0]}=? If it is your own "
                "attribute, give it a less similar name."
            )


@functools.cache
def _list_options(root: type[Task]) -> frozenset[str]:
    return _DECORATOR_OPTIONS.union(name for name in dir(root) if not name.startswith("_"))


def _own_attributes(job: type[Task], root: type[Task]) -> Iterator[tuple[str, Any]]:
    """Yield the decorator's options and the public attributes of the bases before `root`."""
    for one in job.__mro__[: job.__mro__.index(root)] if root in job.__mro__ else ():
        if issubclass(one, Task) and not issubclass(one, root):
            continue  # written for plain tasks
        for name, value in vars(one).items():
            if not name.startswith("_"):
                yield name, value


def _is_intentional(name: str, value: Any, root: type[Task]) -> bool:
    """Return whether `name` is a known word, or the plural of a Celery option such as `queues`."""
    several = name.endswith("s") and isinstance(value, (list, tuple, set, dict))
    return name in _NOT_TYPOS or (several and name[:-1] in _DECORATOR_OPTIONS | (vars(Task).keys() - vars(root).keys()))


def _alternatives(job: type[Task], value: Any, options: frozenset[str]) -> list[str]:
    """Return the options that could take `value`."""
    if inspect.isroutine(value) or isinstance(value, (property, staticmethod, classmethod, type)):
        return _FUNCTIONS if value in vars(job).values() else _FUNCTIONS[:1]
    return [name for name in options if name in _DECORATOR_OPTIONS or not inspect.isroutine(_attribute(Task, name))]


@functools.cache  # called for every name of every job at worker startup
def _attribute(kind: type[Task], name: str) -> Any:
    return inspect.getattr_static(kind, name, None)


def _reject_hidden_method(job: type[Task], name: str, value: Any, root: type[Task]) -> None:
    hidden = _attribute(root, name)  # type: ignore[arg-type]
    if inspect.isfunction(hidden) and not (callable(value) or hasattr(value, "__get__")):
        raise UsageError(
            f"{job.name}: {name}={value!r} cannot be set in place of the method {name}(). Use another name."
        )


# Only a function can be a job.


#: The name prefix of Celery's built-in tasks.
RESERVED = "celery."


def check_function(function: Any) -> None:
    """Raise `UsageError` if `@harness.job` decorates something other than a named function."""
    _reject_task(function)
    if isinstance(function, str):
        raise UsageError(f"harness.job({function!r}): pass the name as a keyword: @harness.job(name={function!r}).")
    if isinstance(function, functools.partial):
        raise UsageError(
            f"@harness.job cannot decorate {function!r}: a partial has no name. Write a function that calls it."
        )
    if inspect.isclass(function):
        raise UsageError(
            f"@harness.job cannot decorate the class {function.__qualname__}. Write a function that instantiates and "
            "calls it."
        )
    if not callable(function) or isinstance(function, staticmethod) or not hasattr(function, "__name__"):
        raise UsageError(f"@harness.job must decorate a module-level function, got {function!r}.")
    if function.__name__ == "<lambda>":
        raise UsageError(
            f"@harness.job cannot decorate a lambda (in {function.__module__}): Celery needs a name. Use def."
        )


def check_handler(job: type[Task], function: Any, bound: bool) -> None:
    """Raise `UsageError` if the handler is already a task or is an unbound method."""
    _reject_task(function)
    try:
        first = next(iter(read_signature(function).parameters.values()), None)
    except (TypeError, ValueError):
        return  # `Signature.of` reports it
    is_self = first is not None and first.name in ("self", "cls") and first.annotation is first.empty
    if first is not None and is_self and not bound and "run" in job.__dict__:
        raise UsageError(
            f"{job.name}: the first parameter is {first.name!r}, but the job is not bound. Set bind=True to receive "
            "the task. If this is a method, use a module-level function instead."
        )


def _reject_task(function: Any) -> None:
    # `isinstance` would evaluate a proxy.
    function = function.__func__ if isinstance(function, staticmethod) else function
    if not (issubclass(type(function), Proxy) or isinstance(function, Task)):
        return
    try:
        name = str(function.__name__)
    except Exception:  # a proxy whose task cannot be created
        name = "This"
    raise UsageError(
        f"`{name}` is already a task. Replace @app.task with @harness.job, or use @app.task(base=JobTask)."
    )


def is_builtin_task(cls: type[Task]) -> bool:
    """Return whether Celery itself defines the task. Raises `UsageError` for other tasks with a reserved name."""
    if not str(cls.name).startswith(RESERVED):
        return False
    _reject_task(vars(cls).get("__wrapped__"))  # a task proxy also reports a Celery module
    if str(cls.__module__).partition(".")[0] == "celery":
        return True
    raise UsageError(
        f"{cls.name}: names that begin with {RESERVED!r} are reserved for Celery's built-in tasks. Give the "
        f'job another one: name="{cls.name.removeprefix(RESERVED)}".'
    )


def reject_duplicate_name(task: Any, function: Any) -> None:
    """Raise `UsageError` if Celery returned an existing plain task with the same name."""
    if not getattr(task, "is_job", False):
        raise UsageError(
            f"Cannot register {getattr(function, '__qualname__', function)!s} as job {task.name!r}: a plain task in "
            f"{type(task).__module__} already has that name. Rename one of them."
        )

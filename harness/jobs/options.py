"""The options of a job, and what may be a job at all. All is checked at import, so that no slip waits for a message.

`check_job` looks at the class that Celery has made of a function; `build_spec` makes the job's spec from its options.
"""

import difflib
import functools
import inspect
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
from harness.core.failure import Permanents
from harness.core.hints import read_signature
from harness.core.policy import Policy
from harness.core.text import bounded, safe_repr
from harness.db.errors import RETRYABLE_SQLSTATES, sqlstate
from harness.delivery.types import External, JobSpec, OnDead


def printable(most: int) -> Callable[[str], str]:
    """A validator of printable texts of 1 to `most` bytes."""

    def check(text: str) -> str:
        if not (text and text.isprintable() and text == bounded(text, most)):
            raise ValueError
        return text

    return check


def wrong_option(model: type[BaseModel], given: Mapping[str, Any], error: ValidationError) -> str:
    """The first wrong option, its value, and what the model's description says that it must be."""
    name = str(error.errors()[0]["loc"][0])
    return f"{name}={safe_repr(given[name])}: it must be {model.model_fields[name].description}."


def _as_errors(value: Any) -> Permanents:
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


def _from_a_day_on(seconds: float | None) -> float | None:
    if not (seconds in (None, math.inf) or _DAY <= seconds <= _CENTURY):
        raise ValueError
    return seconds


_DAY, _CENTURY = 86_400.0, 100 * 366 * 86_400.0
_REMEMBER = 'a number of seconds or a timedelta, from a day to a hundred years; or "forever"'
_NAME = "a printable text of 1 to 255 bytes, or None for the task's name"
_POLICY = "a harness.Policy or None. The setting harness_policies names the policy of a queue"
_ERRORS = "exception types, and functions that are asked about an exception; one, or a tuple of them"
_LIMIT = "a number of seconds, or None"

#: So many jobs may share a transaction, and so many do where the handler takes a `Batch` and nobody says how many.
MOST_TOGETHER, TOGETHER = 255, 100
#: Where the class of a job has an option that can't have its own name there: `retry()` is a method.
_ATTRIBUTES = {"retry": "_retry_only"}
_ENQUEUE_ONLY = {
    "job_id": "Use task_id= here.",
    "delay": "Use countdown= here.",
    "ordering_key": "Jobs sent directly to the broker are not ordered.",
}

Errors = Annotated[Any, AfterValidator(_as_errors)]


class JobOptions(BaseModel):
    """The options that only a job has, and its time limits. An error quotes the description of the field."""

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
    remember: Annotated[float | None, BeforeValidator(_as_seconds), AfterValidator(_from_a_day_on)] = Field(
        description=_REMEMBER
    )
    time_limit: NonNegativeFloat | None = Field(description=_LIMIT)  # 0 is none, as for Celery
    soft_time_limit: NonNegativeFloat | None = Field(description=_LIMIT)
    on_dead: OnDead = Field(description=f"one of {', '.join(get_args(OnDead))}")
    max_in_flight: PositiveInt | None = Field(description="a whole number above 0, or None")
    together: int | None = Field(
        ge=2, le=MOST_TOGETHER, description=f"a whole number from 2 to {MOST_TOGETHER}, or None"
    )

    @classmethod
    def of(cls, job: Task | type[Task]) -> "JobOptions":
        """The options of a job or of its class. UsageError for a value that can't be meant."""
        # `getattr` would bind a function to the task, as if it were a method.
        said: dict[str, Any] = {}
        for one in reversed(job.__mro__ if isinstance(job, type) else (job, *type(job).__mro__)):
            is_plain = isinstance(one, type) and issubclass(one, Task) and not hasattr(one, "_retry_only")
            # On a class written for plain tasks, an attribute such as `policy` means something else.
            said |= {name: value for name, value in vars(one).items() if not is_plain or name in vars(Task)}
        given = {name: said[_ATTRIBUTES.get(name, name)] for name in cls.model_fields}
        given = {name: value.__func__ if isinstance(value, staticmethod) else value for name, value in given.items()}
        try:
            return cls(**given)
        except ValidationError as error:
            raise UsageError(f"{job.name}: {wrong_option(cls, given, error)}") from None


def build_spec(task: Task) -> JobSpec:
    """The spec of a job, from its options and the app's settings."""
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
        permanent=(*options.permanent, *getattr(task, "dont_autoretry_for", ()), _is_refusal),
        retry=None if options.retry is None else (*options.retry, _is_collision),
        retry_bugs=settings.retry_bugs,
        can_replay=options.can_replay,
        max_replays=options.max_replays,
        max_age=options.max_age,
        on_dead=options.on_dead,
        max_in_flight=options.max_in_flight,
        remember=task.harness.fence_retention(task.name, options.remember),
        external=external,
        together=options.together or (TOGETHER if task.signature_of_handler.several else 0),
        on_begin=settings.on_begin,
    )


def apply_job_options(task: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return `apply_async` options with `tenant` copied to its header. Celery ignores options it does not know.

    Raises:
        UsageError: The tenant is invalid, or an option is only supported by `enqueue`.
    """
    for name, advice in _ENQUEUE_ONLY.items():
        if options.get(name) is not None:
            raise UsageError(f"{task}: {name}= is only supported by harness.enqueue(). {advice}")
    if (tenant := options.get("tenant")) is None:
        return options
    try:
        tenant = printable(1000)(str(tenant) if isinstance(tenant, str | int | UUID) else "")
    except ValueError:
        raise UsageError(
            f"{task}: tenant must be a printable string of 1 to 1000 bytes, got {safe_repr(tenant)}."
        ) from None
    return options | {"tenant": tenant, "headers": {**(options.get("headers") or {}), TENANT: tenant}}


def _is_refusal(error: BaseException) -> bool:
    """Celery's own words for "do not try again", which would drop the job without a trace."""
    return isinstance(error, Ignore) or (isinstance(error, Reject) and not error.requeue)


def _is_collision(error: BaseException) -> bool:
    """A deadlock or the like: the database wants the transaction to be run again, whatever the job says."""
    return sqlstate(error) in RETRYABLE_SQLSTATES


def check_job(job: type[Task]) -> None:
    """Raise UsageError or ConfigError for options that can't be meant."""
    JobOptions.of(job)
    _check_soft_limit(job)
    _check_effects(job)


def _check_soft_limit(job: type[Task]) -> None:
    """Celery refuses to send a job whose soft limit is above its hard one, wherever the two come from."""
    soft, hard, conf = job.soft_time_limit, job.time_limit, job.app.conf
    if not soft or not hard or soft <= hard:
        return
    if soft == conf.task_soft_time_limit and hard != conf.task_time_limit:
        # The configuration's, for jobs that take longer: this one has a hard limit of its own, which comes first.
        job.soft_time_limit = None
        return
    raise ConfigError(
        f"Job {job.name}: its soft time limit ({soft:g} s: soft_time_limit=, task_soft_time_limit) is above its hard "
        f"one ({hard:g} s: time_limit=, task_time_limit). The process would be killed before it is told to end, and "
        "Celery sends no such job. Lower the first, or raise the second."
    )


def _check_effects(job: type[Task]) -> None:
    if job.effects not in ("database", "external", "none"):
        raise ConfigError(f'Job {job.name}: effects={job.effects!r} is none of "database", "external" and "none".')
    if job.effects != "external":
        if job.unknown:
            raise ConfigError(f'Job {job.name}: unknown= is for jobs with effects="external" only.')
        return
    if job.together is not None:
        raise ConfigError(
            f"Job {job.name} has external effects, and can't share a transaction: leave out together={job.together!r}."
        )
    if not _is_positive(job.time_limit):
        raise ConfigError(
            f"Job {job.name} has external effects, but time_limit={job.time_limit!r}: without a hard time limit nobody "
            "could ever tell that its handler will not come back. Give it one, in seconds: time_limit=30. That of the "
            "configuration (task_time_limit) counts, too; that of a worker's command line (--time-limit) does not."
        )
    if not _is_positive(job.claim_margin):
        raise ConfigError(f"Job {job.name}: claim_margin={job.claim_margin!r} must be a positive number of seconds.")


def _is_positive(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and 0 < value < float("inf")


# Misspelt options. Celery keeps whatever it is given, so that a slip would be passed over in silence.


#: So alike a name must be to that of an option to count as a slip; the check of Celery's settings has the same figure.
CUTOFF = 0.85
#: Options of the decorator that do not stay in the class, and those of which a Task has no attribute to begin with.
_OF_DECORATOR = frozenset(
    {"base", "bind", "name", "shared", "lazy", "validate"}
    | {"pydantic", "pydantic_strict", "pydantic_context", "pydantic_dump_kwargs"}
    | {"autoretry_for", "dont_autoretry_for", "retry_kwargs"}
    | {"retry_backoff", "retry_backoff_max", "retry_jitter"}
    | {"queue", "exchange", "exchange_type", "routing_key", "delivery_mode", "compression", "immediate", "mandatory"}
)
#: What belongs to one message and not to the job, and what an enqueue calls it.
_OF_MESSAGE = {
    "ordering_key": "ordering_key",
    "job_id": "job_id",
    "eta": "eta",
    "task_id": "job_id",
    "countdown": "delay",
}
#: Options of a job whose value is a function.
_FUNCTIONS = ["can_replay", "permanent", "unknown"]
#: Real words that are like an option: never taken for a slip. The last two are set as Celery binds a job.
_WORDS = frozenset(("shard", "validated", "validates", "invalidate", "is_job", "store_eager_result"))


def check_names(job: type[Task], root: type[Task]) -> None:
    """Raise UsageError for a name that is almost that of an option, in `job` or between it and `root`: JobTask."""
    options = _names_of_options(root)  # type: ignore[arg-type]
    for name, value in _own_attributes(job, root):
        if name in _OF_MESSAGE:
            raise UsageError(
                f"{job.name}: {name}= belongs to one message and not to the job: "
                f"harness.enqueue(session, job.s(…), {_OF_MESSAGE[name]}=…)."
            )
        if name in options:
            _refuse_hidden_method(job, name, value, root)
        elif not _is_own_word(name, value, root) and (
            close := difflib.get_close_matches(name, _alternatives(job, value, options), n=1, cutoff=CUTOFF)
        ):
            raise UsageError(
                f"{job.name}: there is no option {name}= of a job; is {close[0]}= meant? An attribute of your own "
                "needs a name that is less like it."
            )


@functools.cache
def _names_of_options(root: type[Task]) -> frozenset[str]:
    return _OF_DECORATOR.union(name for name in dir(root) if not name.startswith("_"))


def _own_attributes(job: type[Task], root: type[Task]) -> Iterator[tuple[str, Any]]:
    """What the decorator was given, and what classes below `root` say."""
    for one in job.__mro__[: job.__mro__.index(root)] if root in job.__mro__ else ():
        if issubclass(one, Task) and not issubclass(one, root):
            continue  # written for plain tasks
        for name, value in vars(one).items():
            if not name.startswith("_"):
                yield name, value


def _is_own_word(name: str, value: Any, root: type[Task]) -> bool:
    """A word of its own, or several of what Celery has one of (`queues`)."""
    several = name.endswith("s") and isinstance(value, (list, tuple, set, dict))
    return name in _WORDS or (several and name[:-1] in _OF_DECORATOR | (vars(Task).keys() - vars(root).keys()))


def _alternatives(job: type[Task], value: Any, options: frozenset[str]) -> list[str]:
    """The options that may have been meant with `value`. A method of the project's own class is none of them."""
    if inspect.isroutine(value) or isinstance(value, (property, staticmethod, classmethod, type)):
        return _FUNCTIONS if value in vars(job).values() else _FUNCTIONS[:1]
    return [name for name in options if name in _OF_DECORATOR or not inspect.isroutine(_attribute(Task, name))]


@functools.cache  # each job asks for each name: a tenth of a worker's start
def _attribute(kind: type[Task], name: str) -> Any:
    return inspect.getattr_static(kind, name, None)


def _refuse_hidden_method(job: type[Task], name: str, value: Any, root: type[Task]) -> None:
    hidden = _attribute(root, name)  # type: ignore[arg-type]
    if inspect.isfunction(hidden) and not (callable(value) or hasattr(value, "__get__")):
        raise UsageError(
            f"{job.name}: {name}={value!r} would stand in place of the method {name}() of every task. Give it another "
            "name."
        )


# What may be a job: a plain function. All else is refused where it is decorated, with what to do.


#: Celery's own tasks, and nobody else's, have names that begin so.
RESERVED = "celery."


def check_function(function: Any) -> None:
    """Raise UsageError for what `@harness.job` stands above and can't make a job of."""
    _refuse_task(function)
    if isinstance(function, str):
        raise UsageError(f"harness.job({function!r}): a job's name is an option, @harness.job(name={function!r}).")
    if isinstance(function, functools.partial):
        raise UsageError(
            f"harness.job of {function!r}: a partial has no name of its own. Write a function that calls it."
        )
    if inspect.isclass(function):
        raise UsageError(
            f"harness.job of the class {function.__qualname__}: a job is a function. Write one that makes and calls "
            "the object."
        )
    if not callable(function) or isinstance(function, staticmethod) or not hasattr(function, "__name__"):
        raise UsageError(
            f"harness.job of {function!r}, which is no function. Write a function at the level of the module."
        )
    if function.__name__ == "<lambda>":
        raise UsageError(
            f"harness.job of a lambda in {function.__module__}: Celery needs a function with a name. Use def."
        )


def check_handler(job: type[Task], function: Any, bound: bool) -> None:
    """Raise UsageError for a task or a method, whichever decorator has made the class of it."""
    _refuse_task(function)
    try:
        first = next(iter(read_signature(function).parameters.values()), None)
    except (TypeError, ValueError):
        return  # `Signature.of` refuses it
    is_self = first is not None and first.name in ("self", "cls") and first.annotation is first.empty
    if first is not None and is_self and not bound and "run" in job.__dict__:
        raise UsageError(
            f"{job.name}: the first parameter is {first.name!r}, which no message carries. For the task itself write "
            "bind=True; a method can't be a job: write a function at the level of the module."
        )


def _refuse_task(function: Any) -> None:
    # Of a proxy `isinstance` would ask the task behind it.
    function = function.__func__ if isinstance(function, staticmethod) else function
    if not (issubclass(type(function), Proxy) or isinstance(function, Task)):
        return
    try:
        name = str(function.__name__)
    except Exception:  # a proxy whose task can't be made
        name = "This"
    raise UsageError(
        f"`{name}` is a task already: put @harness.job in place of @app.task, or write @app.task(base=JobTask)."
    )


def is_builtin_task(cls: type[Task]) -> bool:
    """Is it one of the tasks that Celery itself brings? UsageError for a task of the project with such a name."""
    if not str(cls.name).startswith(RESERVED):
        return False
    _refuse_task(vars(cls).get("__wrapped__"))  # whose module is that of Celery's proxy
    if str(cls.__module__).partition(".")[0] == "celery":
        return True
    raise UsageError(
        f"{cls.name}: names that begin with {RESERVED!r} are those of Celery's own tasks, which are no jobs. Give the "
        f'job another one: name="{cls.name.removeprefix(RESERVED)}".'
    )


def refuse_taken_name(made: Any, function: Any) -> None:
    """Raise UsageError where Celery has answered with the plain task that has the name already."""
    if not getattr(made, "is_job", False):
        raise UsageError(
            f"{getattr(function, '__qualname__', function)!s} can't be the job {made.name!r}: a plain task of "
            f"{type(made).__module__} has this name already. Give one of the two another name."
        )

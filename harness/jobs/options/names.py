"""Detect misspelt options. Celery accepts any option name, so a typo would go unnoticed."""

import difflib
import functools
import inspect
from collections.abc import Iterator, Sequence
from typing import Any

from celery import Task

from harness.arguments.validation import Signature
from harness.core.errors import UsageError
from harness.jobs.options.option import Option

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
_NOT_TYPOS = frozenset(
    {"shard", "validated", "validates", "invalidate", "loc", "look", "stats", "state"}
    | {"is_job", "store_eager_result"}
)


def check_names(job: type[Task], root: type[Task], options: Sequence[Option], signature: Signature) -> None:
    """Raise `UsageError` for a likely misspelt option on `job` or its bases up to `root`, which is `JobTask`."""
    known = _list_attributes(root)  # type: ignore[arg-type]
    declared = {option.name for option in options}
    for name, value in _own_attributes(job, root):
        if name in _MESSAGE_OPTIONS:
            raise UsageError(
                f"{job.name}: {name}= is a per-message option. Pass it when enqueueing: "
                f"harness.enqueue(session, job.s(…), {_MESSAGE_OPTIONS[name]}=…)."
            )
        if name in known:
            _reject_hidden_method(job, name, value, root)
        elif name in declared or _is_intentional(name, value, root):
            continue
        elif close := difflib.get_close_matches(name, _alternatives(job, value, known), n=1, cutoff=CUTOFF):
            raise UsageError(_describe_typo(job, name, close[0]))
        elif meant := _find_by_value(job, name, value, options, signature):
            raise UsageError(_describe_typo(job, name, meant.name))


def _describe_typo(job: type[Task], name: str, meant: str) -> str:
    return (
        f"{job.name}: unknown option {name}=; did you mean {meant}=? If it is your own attribute, give it a less "
        "similar name."
    )


def _find_by_value(
    job: type[Task], name: str, value: Any, options: Sequence[Option], signature: Signature
) -> Option | None:
    """Return the option that `name` misspells, if `value` suits it and no base class uses the name."""
    for option in options:
        if _is_one_slip_from(name.lower(), option.name) and option.resembles(value, signature):
            is_own = sum(name in vars(owner) for owner in job.__mro__) > 1
            return None if is_own or (inspect.isroutine(value) and not _is_in_decorator(job, name)) else option
    return None


def _is_in_decorator(job: type[Task], name: str) -> bool:
    return name in vars(job) and "_decorated" in vars(job)


def _is_one_slip_from(name: str, option: str) -> bool:
    """Return whether the names differ by at most one letter or one swap, after the first: `clock` is another word."""
    common = next(at for at in range(len(option) + 1) if at == len(option) or name[at : at + 1] != option[at])
    given = name[common:]
    meant = option[common:]
    swapped = given[1::-1] + given[2:]
    return common > 0 and (meant in (swapped, given[1:]) or meant[1:] in (given, given[1:]))


@functools.cache
def _list_attributes(root: type[Task]) -> frozenset[str]:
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

"""`limits=`: cluster-wide limits on concurrency and on the rate of starts."""

from typing import Annotated, Any
from weakref import WeakKeyDictionary

from pydantic import AfterValidator

from harness.core.errors import ConfigError, UsageError
from harness.delivery.types import BuildKey
from harness.features.limits.step import LimitsStep
from harness.features.limits.values import Limit
from harness.jobs.options.keys import build_tenant_key
from harness.jobs.options.option import Definition, NewOption

#: For each app, the limits of each of its jobs, by the limit's and the job's name.
_defined: WeakKeyDictionary[Any, dict[str, dict[str, Limit]]] = WeakKeyDictionary()


def _as_tuple(value: Any) -> tuple[Any, ...]:
    """Accept a collection that has any `Limit`, so that a stray item is an error instead of disabling the option."""
    several = tuple(value) if isinstance(value, list | tuple | set | frozenset) else () if value is None else (value,)
    if several and not any(isinstance(one, Limit) for one in several):
        raise ValueError
    return several


def _build_key(limit: Limit, definition: Definition) -> BuildKey | None:
    if limit.key is None:
        return None
    return build_tenant_key(limit.key, definition.signature, definition.name, f"Limit({limit.name!r}): key")


def _check(limits: tuple[Any, ...], definition: Definition) -> None:
    job = definition.name
    names = set[str]()
    for limit in limits:
        if not isinstance(limit, Limit):
            raise UsageError(f"{job}: limits= must be a list of harness.Limit objects, but it contains {limit!r}.")
        if limit.name in names:
            raise UsageError(f"{job}: limits= has two limits named {limit.name!r}. Give each its own name.")
        names.add(limit.name)
        _build_key(limit, definition)
    for limit in limits:
        others = _defined.setdefault(definition.job.app, {}).setdefault(limit.name, {})
        for other, known in others.items():
            if other != job and other in definition.job.app._tasks and not limit.agrees_with(known):
                raise ConfigError(
                    f"Limit {limit.name!r} is {_describe(limit)} for job {job}, but {_describe(known)} for job "
                    f"{other}. Share one Limit object, or give them different names."
                )
        others[job] = limit


def _describe(limit: Limit) -> str:
    scope = "in total" if limit.key is None else "per key"
    return f"{limit.allowance} {scope}{', prioritized' if limit.prioritized else ''}"


def _build_fields(limits: tuple[Limit, ...], definition: Definition) -> dict[str, Any]:
    if not limits:
        return {}
    ordered = tuple(sorted(limits, key=lambda limit: limit.name))
    return {"limits": ordered, "steps": (LimitsStep(tuple((it, _build_key(it, definition)) for it in ordered)),)}


LIMITS = NewOption(
    name="limits",
    type=Annotated[Any, AfterValidator(_as_tuple)],
    default=(),
    expected="a list of harness.Limit objects",
    doc="a list of `Limit`s on concurrency and on the rate of starts, which all workers enforce together. Waiting "
    "consumes no attempt.",
    conflicts={"together": "A limit counts jobs that start one at a time."},
    check=_check,
    fields=_build_fields,
)

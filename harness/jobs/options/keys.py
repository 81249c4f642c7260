"""Turn a template such as `"account:{account_id}"`, or a function, into a name built from a job's arguments."""

import inspect
import re
from collections.abc import Callable, Iterator
from string import Formatter
from typing import Any

from harness.core.errors import UsageError
from harness.core.validation import Signature

#: Returns a name from a job's validated `(args, kwargs)`.
KeyFunction = Callable[[tuple[Any, ...], dict[str, Any]], str | None]

EXPECTED = 'a template such as "account:{account_id}" or a function'


def list_parameters(key: Any) -> list[str]:
    """Return the parameters that a template or function needs. Raises TypeError or ValueError if it is neither."""
    if isinstance(key, str) and key:
        return list(_list_fields(key))
    return [one.name for one in _get_named(key) if one.default is one.empty]


def build_key_function(key: Any, signature: Signature, job: str, option: str) -> KeyFunction:
    """Return a function that builds the name. Raises UsageError if `key` does not suit the job's parameters."""
    try:
        needed = list_parameters(key)
    except (TypeError, ValueError):
        raise UsageError(f"{job}: {option} must be {EXPECTED}, got {key!r}.") from None
    if unknown := [name for name in needed if name not in signature.sent.parameters]:
        known = ", ".join(signature.sent.parameters) or "none"
        raise UsageError(f"{job}: {option}= uses {unknown[0]!r}, which is not one of its parameters ({known}).")
    function, accepted = key.format if isinstance(key, str) else key, None
    if callable(key) and not any(one.kind is one.VAR_KEYWORD for one in inspect.signature(key).parameters.values()):
        accepted = {one.name for one in _get_named(key)}

    def get_name(args: tuple[Any, ...], kwargs: dict[str, Any]) -> str | None:
        arguments = signature.by_name(args, kwargs)
        name = function(**{key: value for key, value in arguments.items() if accepted is None or key in accepted})
        return None if name is None else str(name)

    return get_name


def is_key_of(key: Any, signature: Signature) -> bool:
    """Return whether `key` is a template or function that needs only parameters of the job."""
    try:
        return not isinstance(key, type) and signature.sent.parameters.keys() >= set(list_parameters(key))
    except (TypeError, ValueError):
        return False


def _list_fields(template: str) -> Iterator[str]:
    for _, field, spec, _ in Formatter().parse(template):
        if field is not None:
            yield re.split(r"[.\[]", field)[0]
            yield from _list_fields(spec or "")


def _get_named(function: Any) -> list[inspect.Parameter]:
    parameters = inspect.signature(function).parameters.values()
    return [one for one in parameters if one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL)]

"""The types that several options share."""

from collections.abc import Callable
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator

from harness.core.callables import reject_async
from harness.core.text import bounded
from harness.failures.failure import ErrorMatchers

#: Strings that spell a flag, as read from the environment. All but the empty one are true to Python.
TRUE_WORDS = frozenset(("true", "t", "yes", "y", "on", "1"))
FALSE_WORDS = frozenset(("false", "f", "no", "n", "off", "0", ""))


def printable(max_bytes: int) -> Callable[[str], str]:
    """Return a validator for printable strings of 1 to `max_bytes` bytes."""

    def check(text: str) -> str:
        if not (text and text.isprintable() and text == bounded(text, max_bytes)):
            raise ValueError
        return text

    return check


def spells_flag(value: Any) -> bool:
    """Return whether `value` is a bool, or a number or string that stands for one."""
    if isinstance(value, str):
        return value.strip().lower() in TRUE_WORDS | FALSE_WORDS
    return isinstance(value, int) and value in (0, 1)


def _as_flag(value: Any) -> Any:
    """Convert the numbers and strings whose truthiness matches their meaning, as from the environment."""
    if isinstance(value, str):
        return bool(value) if not value or value.strip().lower() in TRUE_WORDS else value
    return bool(value) if spells_flag(value) else value


def _as_errors(value: Any) -> ErrorMatchers:
    several = tuple(value) if isinstance(value, (tuple, list, set, frozenset)) else (value,)
    if not all(issubclass(one, BaseException) if isinstance(one, type) else callable(one) for one in several):
        raise ValueError
    return several


def reject_async_predicates(errors: ErrorMatchers | None, job: str, option: str) -> None:
    """Raise UsageError if one of the predicates in a job's option is an async function."""
    for entry in errors or ():
        reject_async(entry, f"{job}: a predicate in {option}=", "error")


def _as_function(value: Any) -> Any:
    if isinstance(value, type) or not callable(value):
        raise ValueError
    return value


Flag = Annotated[bool, BeforeValidator(_as_flag)]
Function = Annotated[Any, AfterValidator(_as_function)]
Errors = Annotated[Any, AfterValidator(_as_errors)]
ERRORS = "exception types or predicates, singly or in a tuple"

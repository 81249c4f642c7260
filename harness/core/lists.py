"""Read the arguments that take several values, so that a string is never iterated by character."""

import re
from collections.abc import Iterable, Mapping

from harness.core.errors import UsageError
from harness.core.text import safe_repr


def read_ids(given: object, name: str) -> list[int]:
    """Return the IDs in the argument `name`: one or several, each an integer or a string of digits.

    Raises:
        UsageError: It holds anything else.
    """
    is_several = isinstance(given, Iterable) and not isinstance(given, str | bytes | bytearray | Mapping)
    ids = []
    for value in given if is_several else [given]:  # type: ignore[attr-defined]
        is_integer = isinstance(value, int) and not isinstance(value, bool)
        if not is_integer and not (isinstance(value, str) and re.fullmatch(r"\s*[0-9]{1,19}\s*", value)):
            raise UsageError(
                f"{name} must be an ID or a list of IDs, such as 12 or [12, 13], got {safe_repr(value)}. "
                "Nothing was changed."
            )
        ids.append(int(value))
    return ids


def read_strings(given: str | Iterable[str]) -> tuple[str, ...]:
    """Return the strings in an argument that holds one or several."""
    return (given,) if isinstance(given, str) else tuple(given)


def reject_string(given: object, name: str) -> None:
    """Raise UsageError if the argument `name`, which must be a list, is a string."""
    if isinstance(given, str | bytes):
        raise UsageError(f"{name} must be a list, such as [{safe_repr(given)}], and not a string.")

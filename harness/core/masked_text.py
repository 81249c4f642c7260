"""Keep a value that the harness has masked for display from being sent in place of its secret.

Such a value is recognized by its class. Other text may have the same asterisks, and is sent as usual.
"""

from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any, Self
from weakref import WeakValueDictionary

from harness.core.errors import UsageError

#: The instances that exist, by `id`. Most processes have none, and their sends are not searched.
_alive: WeakValueDictionary[int, MaskedText] = WeakValueDictionary()


class MaskedText(str):  # weak references need the default layout
    """Text in which a secret has been replaced."""

    def __new__(cls, text: str) -> Self:
        made = super().__new__(cls, text)
        _alive[id(made)] = made
        return made


def reject_masked(task: str, arguments: Any) -> None:
    """Raise UsageError if the arguments hold a `MaskedText` at any depth."""
    todo = [arguments] if _alive else []
    seen: dict[int, Any] = {}
    for value in todo:
        if isinstance(value, MaskedText):
            raise UsageError(
                f"{task}: an argument comes from a dead letter's payload, in which its secret is masked. Nothing was "
                "sent. To run that job with its real arguments, call harness.dead_letters().replay(). Otherwise pass "
                "the real value at each place in the dead letter's masked_arguments, or str(value) to send the mask."
            )
        if id(value) not in seen and (parts := _list_parts(value)):
            seen[id(value)] = value
            todo += parts


def _list_parts(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        return [*value, *value.values()]
    if isinstance(value, list | tuple | set | frozenset):
        return [*value]
    if is_dataclass(type(value)):
        return [getattr(value, each.name, None) for each in fields(value)]
    return [vars(value), value.__pydantic_extra__] if hasattr(type(value), "__pydantic_fields_set__") else []

"""Locate the masks in displayed arguments, so that none is sent in place of its secret.

A place is a JSON pointer, such as `/kwargs/token` or `/args/0`.
"""

import re
from collections.abc import Collection, Iterator
from typing import Any

from harness.arguments.redaction import MASK
from harness.core.errors import Refused
from harness.core.masked_text import MaskedText

#: A mask is a run of exactly this length. A client may have percent-encoded it in a URL.
_MASK = re.compile(rf"(?<!\*){re.escape(MASK)}(?!\*)|(?<!%2A)(?:%2A){{{len(MASK)}}}(?!%2A)", re.IGNORECASE)


class MaskSent(Refused):
    """Arguments have masks at these `places`."""

    def __init__(self, places: list[str]) -> None:
        super().__init__(places)
        self.places = places

    def __str__(self) -> str:
        return (
            f"The job would receive the mask {MASK} instead of a secret, at {', '.join(self.places)}. Nothing was "
            "sent. Enter the real value, or mark that place as literal if it really has these asterisks."
        )


def find_masks(shown: Any, original: Any = None) -> list[str]:
    """Return the places of the strings that contain a mask, except where `original` has the same text."""
    own = dict(_list_masks(original, ""))
    return [place for place, text in _list_masks(shown, "") if own.get(place) != text]


def mark_masks(shown: Any, places: Collection[str], place: str = "") -> Any:
    """Return a copy in which the strings at these `places` cannot be sent."""
    if isinstance(shown, dict):
        return {key: mark_masks(item, places, _join(place, key)) for key, item in shown.items()}
    if isinstance(shown, list):
        return [mark_masks(item, places, _join(place, index)) for index, item in enumerate(shown)]
    return MaskedText(shown) if place in places else shown


def refuse_masks(arguments: Any, literal: Collection[str] = ()) -> None:
    """Raise MaskSent if `arguments` contain a mask outside the `literal` places."""
    if places := [place for place in find_masks(arguments) if place not in literal]:
        raise MaskSent(places)


def _list_masks(value: Any, place: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, str):
        if _MASK.search(value):
            yield place, value
    elif isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _list_masks(item, _join(place, key))


def _join(place: str, key: object) -> str:
    return f"{place}/{str(key).replace('~', '~0').replace('/', '~1')}"

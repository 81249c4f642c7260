"""Carry the header values that only kombu's JSON knows, such as dates and registered types, as Redis does."""

import json
from datetime import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from kombu.utils.json import dumps, object_hook

#: The types that a row stores by itself.
_STORED = (str, int, float, type(None), bytes, datetime, Decimal, UUID)


def mark_types(value: Any) -> Any:
    """Replace the values that a row would store as their `repr` with kombu's type markers, where it has one."""
    if isinstance(value, _STORED):
        return value
    if isinstance(value, dict):
        return {key: mark_types(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [mark_types(item) for item in value]
    try:
        return json.loads(dumps(value))
    except TypeError:
        return value


def restore_types(value: Any) -> Any:
    """Undo `mark_types`. Raises ValueError for a type that is not registered here, or its decoder's error."""
    if isinstance(value, dict):
        return object_hook({key: restore_types(item) for key, item in value.items()})
    return [restore_types(item) for item in value] if isinstance(value, list) else value

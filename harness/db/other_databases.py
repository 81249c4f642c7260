"""Validate references to the application's other databases."""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from sqlalchemy import URL, Engine
from sqlalchemy.exc import ArgumentError

from harness.db.urls import with_driver

_DJANGO = re.compile(r"django(?::(.+))?")


def get_django_alias(reference: Any) -> str | None:
    """Return the alias in a reference such as "django:ledger", or None for any other kind."""
    match = _DJANGO.fullmatch(reference) if isinstance(reference, str) else None
    return (match[1] or "default") if match else None


def check_references(value: Any) -> tuple[Any, ...]:
    """Return one or several Django aliases, engines or URLs as a tuple. Raises ValueError, which quotes no URL."""
    if isinstance(value, Mapping):
        raise ValueError("must be a list, not a mapping. Pass its values")
    references = tuple(value) if isinstance(value, Iterable) and not isinstance(value, str | URL) else (value,)
    for position, reference in enumerate(references, 1):
        if get_django_alias(reference) is None and not _is_postgresql(getattr(reference, "sync_engine", reference)):
            raise ValueError(
                f'item {position} ({type(reference).__name__}) must be "django:<alias>", or the engine or URL of a '
                "PostgreSQL database"
            )
    return references


def _is_postgresql(reference: Any) -> bool:
    if isinstance(reference, Engine):
        return reference.dialect.name == "postgresql"
    with suppress(ArgumentError, ValueError):
        return isinstance(reference, str | URL) and with_driver(reference).get_backend_name() == "postgresql"
    return False

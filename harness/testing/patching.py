"""Replace an attribute for one test, or wrap a method in a worker that a test has started."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

_MISSING = object()


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Have each call of `owner.name` go to `around`, which gets the original function and then its arguments."""
    original = getattr(owner, name)

    @wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return around(original, *args, **kwargs)

    setattr(owner, name, wrapper)


@contextmanager
def attribute(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Set an instance attribute for the duration of the block."""
    before = owner.__dict__.get(name, _MISSING)
    owner.__dict__[name] = value
    try:
        yield
    finally:
        if before is _MISSING:
            del owner.__dict__[name]
        else:
            owner.__dict__[name] = before

"""The tests of the models."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def _no_collector() -> Iterator[None]:
    """A search keeps each state that it finds. To look for garbage among them takes an eighth of its time."""
    gc.disable()
    yield
    gc.enable()

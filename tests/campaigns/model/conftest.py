"""Fixtures for the model tests."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def _no_collector() -> Iterator[None]:
    """Disable garbage collection, which takes an eighth of the time although a search keeps every state."""
    gc.disable()
    yield
    gc.enable()

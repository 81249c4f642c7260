"""The value of `history=` that the measured revision recommends. Older ones cannot keep only the identifiers."""

from importlib.util import find_spec
from typing import Any

HISTORY: Any = "ids" if find_spec("harness.features.history.identifiers") else True

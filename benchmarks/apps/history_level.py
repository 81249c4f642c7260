"""The value of `history=` that the measured revision recommends. Older ones cannot keep only the identifiers."""

from importlib.resources import files
from typing import Any

HISTORY: Any = "ids" if files("harness").joinpath("features/history/identifiers.py").is_file() else True

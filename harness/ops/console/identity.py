"""Public import path of `Identity` and `Permission`, for `harness_console_identify`."""

from harness.ops.access.identity import HIGHEST, Identity, Permission

__all__ = ["HIGHEST", "Identity", "Permission"]

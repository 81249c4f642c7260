"""Messages, errors, retry policy and outcomes. No I/O, and no imports of Celery or a database driver."""

from functools import partial
from typing import TYPE_CHECKING

from harness.deprecated.imports import import_submodule

if not TYPE_CHECKING:
    __getattr__ = partial(import_submodule, __name__)

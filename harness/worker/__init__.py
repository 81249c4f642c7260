"""The harness inside a Celery worker: the parent, the pool processes and the sidecars."""

from functools import partial
from typing import TYPE_CHECKING

from harness.deprecated.imports import import_submodule

if not TYPE_CHECKING:
    __getattr__ = partial(import_submodule, __name__)

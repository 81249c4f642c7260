"""The relay: lease due inbox rows and publish them."""

from functools import partial

from harness.deprecated.imports import import_submodule

__getattr__ = partial(import_submodule, __name__)
